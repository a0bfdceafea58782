//! `isthmus setup sidecar`.

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use isthmus_api::{Grant, TokenCreated, TokenRequest};
use isthmus_config::machine::SIDECARS;
use isthmus_identity::BearerToken;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_settings::sidecar::{METRICS_PORT, OUTBOUND_PORT, parse_network};
use serde_json::json;

use super::resolver::{self, SystemResolver};
use super::units::{GATEWAY_USER, SIDECAR, SIDECAR_USER};
use super::{
    Common, ConfiguredAddresses, DIRECTORY, DROP_IN, MARK, MachineAddresses, SetupPlan, UNITS, execute_or_print,
    gateway, is_marked, redirection, show_start, start, yaml_value,
};
use crate::gateway::TokenArgument;
use crate::yaml_edit::with_value;
use crate::{Asker, CliError, client, notify};

pub(super) const EXAMPLES: &str = "\
Calls of the machine to services go through the sidecar, and calls to the named ports. Everything else, such as SSH, stays as it is.

Examples:
  # On a gateway's machine, which creates the token
  isthmus setup sidecar shop/reviews --port 9080
  # Elsewhere, with a token that a gateway creates:
  # isthmus token create --workload shop/reviews --ttl 24h
  isthmus setup sidecar shop/reviews --port 9080 --token @reviews.token";

const UNIT: &str = "isthmus-sidecar@.service";
/// The lifetime of a token that is created here, for the first start.
const TOKEN_TTL: Duration = Duration::from_secs(3_600);
/// The timeout for a DNS query to a gateway.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The workload: namespace/service-account
    #[arg(value_name = "NAMESPACE/NAME")]
    workload: String,
    /// The application's ports
    #[arg(long, value_name = "PORT", value_delimiter = ',', required = true)]
    port: Vec<u16>,
    /// A token for the workload, or @FILE with one; not needed with a gateway on this machine
    #[arg(long, value_name = "TOKEN")]
    token: Option<TokenArgument>,
    /// The networks of containers that call services as this workload, such as 172.17.0.0/16 of Docker
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = parse_network)]
    outbound_sources: Vec<IpNet>,
    #[command(flatten)]
    common: Common,
}

/// The sidecar's unit, by the name of its configuration.
pub(super) fn unit(name: &str) -> String {
    UNIT.replace('@', &format!("@{name}"))
}

/// Returns the sidecar's configuration, preserving the operator's edits to an `existing_config` configuration. A new
/// configuration is permissive, so that existing plaintext clients keep working.
fn render_config(
    existing_config: Option<String>,
    workload: &WorkloadName,
    addresses: MachineAddresses,
    sources: &[IpNet],
) -> String {
    let name = &workload.service_account;
    let title = title(workload);
    let MachineAddresses { own, vip_range } = addresses;
    let config = existing_config.unwrap_or_else(|| {
        format!(
            "{MARK}{title}# `isthmus-proxy --config FILE --print-config` prints every field with its value.\n\
             token_file: {name}.token\nstate_dir: /var/lib/isthmus-sidecar/{name}\ninbound_mode: permissive\n"
        )
    });
    // Redirected connections arrive on loopback.
    let loopback = if vip_range.addr().is_ipv6() { "[::1]" } else { "127.0.0.1" };
    let before = configured_addresses(&config);
    let values = [
        ("workload_address", json!(own), before.own != Some(own)),
        ("outbound", json!(format!("{loopback}:{OUTBOUND_PORT}")), before.vip_range != Some(vip_range)),
        ("service_cidrs", json!([vip_range]), before.vip_range != Some(vip_range)),
        ("outbound_sources", json!(sources), !sources.is_empty()),
    ];
    let changed = values.into_iter().filter(|(.., has_changed)| *has_changed);
    changed.fold(config, |config, (key, value, _)| with_value(&config, key, &value.to_string()))
}

fn configured_addresses(config: &str) -> ConfiguredAddresses {
    ConfiguredAddresses { own: yaml_value(config, "workload_address"), vip_range: yaml_value(config, "service_cidrs") }
}

/// Returns the first line of a sidecar's configuration.
fn title(workload: &WorkloadName) -> String {
    format!("# The sidecar of {workload}.\n")
}

pub(super) async fn run(asker: &Asker, args: Args) -> Result<(), CliError> {
    let workload: WorkloadName = asker.namespace.qualify(&args.workload)?;
    let name = workload.service_account.as_str();
    let directory = Path::new(DIRECTORY).join(SIDECARS);
    if let Some(other) = other_sidecar(&directory, name) {
        let text = format!(
            "this machine has a sidecar for {other}, and the redirection rules support only one: docs/how-to/sidecars-on-machines.md says how to run another"
        );
        return Err(CliError::Failed(text));
    }
    let file = directory.join(format!("{name}.yaml"));
    let token_file = directory.join(format!("{name}.token"));
    if fs::read_to_string(&file).is_ok_and(|text| !is_marked(&file) || !text.contains(&title(&workload))) {
        let text = format!("{} is for another workload, or not from `isthmus setup`: remove it first", file.display());
        return Err(CliError::Failed(text));
    }
    let token = args.token.as_ref().map(|token| token.read("--token")).transpose()?;
    let earlier = fs::read_to_string(&file)
        .map_or_else(|_| gateway::configured_addresses(), |config| configured_addresses(&config));
    let addresses = args.common.choose_addresses(earlier, token.as_ref())?;
    if let Some(other) =
        args.outbound_sources.iter().find(|network| network.addr().is_ipv4() != addresses.own.is_ipv4())
    {
        return Err(CliError::Usage(format!(
            "--outbound-sources {other}: give the containers a network of the same IP family as {}",
            addresses.own
        )));
    }
    let mut plan = plan_setup(&args, &workload, &file, addresses)?;
    let address = addresses.own;
    let token = match token {
        Some(token) => token,
        None if args.common.dry_run => return execute_or_print(&plan, true).and_then(|_| show_start(&unit(name))),
        // Keep the existing token: with another one, the sidecar would not recognize its stored certificate.
        None if token_file.exists() => TokenArgument::of_file(&token_file).read("--token")?,
        None => own_token(asker, &workload).await?,
    };
    plan.write_secret(&token_file, format!("{token}\n"), SIDECAR_USER);
    plan.run(["systemctl", "daemon-reload"]);
    let unit = unit(name);
    let gateways: Vec<SocketAddr> = token.addresses().filter_map(|contact| dns_of(contact.ip())).collect();
    let left = match args.common.no_dns {
        true => None,
        false if gateways.is_empty() => Some("no gateway answers DNS queries of this machine"),
        false => SystemResolver::find().plan_dns_setup(&mut plan, &gateways),
    };
    if execute_or_print(&plan, args.common.dry_run)? {
        start(&unit, SocketAddr::new(address, METRICS_PORT))?;
        notify(format_args!("the sidecar of {workload} runs at {address}"));
        left.into_iter().for_each(|left| notify(format_args!("DNS is left as it is: {left}")));
        let port = args.port[0];
        notify(format_args!(
            "next, at a gateway: isthmus service create {workload} --port {port} --at {address} --sidecar"
        ));
        return Ok(());
    }
    show_start(&unit)
}

/// Plans the changes that do not need the token.
fn plan_setup(
    args: &Args,
    workload: &WorkloadName,
    file: &Path,
    addresses: MachineAddresses,
) -> Result<SetupPlan, CliError> {
    let mut plan = SetupPlan::default();
    let rules = redirection::SIDECAR_UNIT;
    let redirect = format!("{} redirect", SIDECAR.plan_installation(&mut plan)?.display());
    plan.write(file, render_config(fs::read_to_string(file).ok(), workload, addresses, &args.outbound_sources));
    let range = addresses.vip_range;
    let ports = args.port.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
    let arguments =
        format!("--to {range} --port {ports} --uid {GATEWAY_USER},{SIDECAR_USER} --config {}", file.display());
    redirection::plan_unit(&mut plan, rules, &redirect, &arguments);
    let drop_in = Path::new(UNITS).join(format!("{}.d/{DROP_IN}", unit(workload.service_account.as_str())));
    plan.write(drop_in, format!("{MARK}[Unit]\nRequires={rules}\nAfter={rules}\n"));
    Ok(plan)
}

/// Another sidecar that was set up here.
fn other_sidecar(directory: &Path, name: &str) -> Option<String> {
    let files = fs::read_dir(directory).ok()?.filter_map(|file| file.ok()?.file_name().into_string().ok());
    let mut names = files.filter_map(|file| file.strip_suffix(".yaml").map(str::to_owned));
    names.find(|other| other != name)
}

/// A token from the gateway on this machine.
async fn own_token(asker: &Asker, workload: &WorkloadName) -> Result<BearerToken, CliError> {
    let request =
        TokenRequest { grant: Grant::Workload { workload: workload.clone() }, ttl_seconds: TOKEN_TTL.as_secs() };
    let answer = asker.client.post("/v1/tokens", &request).await.map_err(|error| match error {
        CliError::Unreachable { .. } => {
            let create = format!("isthmus token create --workload {workload} --ttl 24h");
            CliError::Usage(format!(
                "no gateway runs on this machine: give --token, with one from `{create}` at a gateway"
            ))
        }
        other => other,
    })?;
    let created: TokenCreated = serde_json::from_value(answer).map_err(|error| client::unreadable(&error))?;
    created.token.parse().map_err(|error| CliError::Failed(format!("the gateway's token: {error}")))
}

/// Returns the address at which a gateway answers DNS queries.
fn dns_of(gateway: IpAddr) -> Option<SocketAddr> {
    // A query for the SOA record of clusterset.local.
    const QUERY: &[u8] = b"\x49\x73\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x0aclusterset\x05local\x00\x00\x06\x00\x01";
    let answers = |address: &SocketAddr| {
        let socket = UdpSocket::bind(if gateway.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" })?;
        socket.set_read_timeout(Some(ANSWER_WITHIN))?;
        socket.connect(address)?;
        socket.send(QUERY)?;
        let mut answer = [0; 512];
        let length = socket.recv(&mut answer)?;
        std::io::Result::Ok(answer[..length].starts_with(&QUERY[..2]) && answer[3] & 0x0f == 0)
    };
    [resolver::PORT, resolver::GATEWAY_PORT]
        .map(|port| SocketAddr::new(gateway, port))
        .into_iter()
        .find(|address| answers(address).unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_setup_preserves_strict_inbound_mode_and_other_edits() {
        let workload = "shop/reviews".parse().expect("valid");
        let addresses =
            MachineAddresses { own: [10, 0, 7, 21].into(), vip_range: "10.11.0.0/16".parse().expect("valid") };
        let first = render_config(None, &workload, addresses, &[]);
        assert_eq!(render_config(Some(first.clone()), &workload, addresses, &[]), first);
        let edited = first.replace("permissive", "strict") + "outbound_sources:\n- 10.88.0.0/16\nlog: debug";
        let second = render_config(Some(edited), &workload, addresses, &["172.17.0.0/16".parse().expect("valid")]);
        assert_eq!(yaml_value(&second, "service_cidrs"), Some(addresses.vip_range));
        let second: serde_json::Value = serde_saphyr::from_str(&second).expect("YAML");
        let values = ["inbound_mode", "log", "outbound", "outbound_sources"].map(|key| &second[key]);
        assert_eq!(json!(values), json!(["strict", "debug", "127.0.0.1:15001", ["172.17.0.0/16"]]));
    }
}
