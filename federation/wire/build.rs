//! Compiles the protobufs with protox, so that no protoc is needed on the machine.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    // `control.proto` imports `observe.proto` and `peer.proto`. The output for those two is overwritten when `others`
    // is compiled below.
    let control = tonic_prost_build::configure()
        .extern_path(".isthmus.observe.v1", "crate::observe")
        .extern_path(".isthmus.peer.v1", "crate::peer")
        .boxed(".isthmus.control.v1.Update.agreement")
        .boxed(".isthmus.control.v1.Update.destination_limits")
        .boxed(".isthmus.control.v1.Update.external_hosts")
        .boxed(".isthmus.control.v1.Update.forwarders")
        .boxed(".isthmus.control.v1.Update.guarded")
        .boxed(".isthmus.control.v1.Update.plugins")
        .boxed(".isthmus.control.v1.Update.unimported");
    control.compile_fds(protox::compile(["proto/control.proto"], ["proto"])?)?;
    // `ext_proc.proto` imports `ext_authz.proto`.
    let processing = tonic_prost_build::configure().extern_path(".envoy.service.auth.v3", "crate::ext_authz");
    processing.compile_fds(protox::compile(["proto/ext_proc.proto"], ["proto"])?)?;
    let others = ["ext_authz", "observe", "otlp", "peer", "grpc_health", "istio_ca", "workload"]
        .map(|name| format!("proto/{name}.proto"));
    let others = protox::compile(others, ["proto"])?;
    tonic_prost_build::configure().compile_fds(others)?;
    // `Bytes` fields let bodies and headers pass through without copying.
    tonic_prost_build::configure().bytes(".").compile_fds(protox::compile(["proto/plugin.proto"], ["proto"])?)?;
    Ok(())
}
