//! `isthmus setup gateway`.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;

use ipnet::IpNet;
use isthmus_config::GatewayConfig;
use isthmus_identity::BearerToken;
use isthmus_model::name::locality::Locality;
use isthmus_model::name::{ClusterName, FederationDomain};
use isthmus_settings::limits::private_networks;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::resolver::{self, SystemResolver};
use super::units::{GATEWAY, GATEWAY_USER};
use super::{
    Common, ConfiguredAddresses, DIRECTORY, DROP_IN, MARK, MachineAddresses, SetupPlan, UNITS, execute_or_print,
    is_marked, redirection, show_start, start, yaml_value,
};
use crate::gateway::TokenArgument;
use crate::yaml_edit::with_value;
use crate::{CliError, notify};

pub(super) const EXAMPLES: &str = "\
Examples:
  # The first gateway of a federation
  isthmus setup gateway --federation acme.mesh --cluster us-east
  # One that joins, with a token that a member creates:
  # isthmus token create --cluster us-west > join.token
  isthmus setup gateway --join @join.token
  isthmus setup gateway --federation acme.mesh --cluster us-east --dry-run
  # Again, after an upgrade
  isthmus setup gateway";

pub(super) const UNIT: &str = "isthmus-gateway.service";
pub(super) const CONFIG: &str = "gateway.yaml";
pub(super) const TOKEN: &str = "join.token";
const READINESS: u16 = 15_021;
/// The port for all connections to virtual addresses.
const VIP_PORT: u16 = 15_003;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The new federation's domain, for its first gateway
    #[arg(long, value_name = "DOMAIN")]
    federation: Option<FederationDomain>,
    /// The name of this machine's cluster
    #[arg(long, value_name = "NAME")]
    cluster: Option<ClusterName>,
    /// Join a federation with this token, or with @FILE
    #[arg(long, value_name = "TOKEN", conflicts_with = "federation")]
    join: Option<TokenArgument>,
    /// The cluster's locality: region or region/zone. By default, a region named after the cluster
    #[arg(long, value_name = "REGION/ZONE")]
    locality: Option<Locality>,
    #[command(flatten)]
    common: Common,
}

/// The values for the gateway's configuration file.
struct GatewaySetup {
    /// Whether the next start needs the token.
    joins: bool,
    federation: FederationDomain,
    cluster: ClusterName,
    locality: Locality,
    address: IpAddr,
    vip_range: IpNet,
    /// Whether nftables redirects `vip_range` to the gateway.
    is_redirected: bool,
    founds: bool,
    dns: SocketAddr,
    /// The DNS servers for names outside the federation.
    upstreams: Vec<IpAddr>,
}

impl GatewaySetup {
    fn config(&self) -> String {
        let Self { federation, cluster, locality, address, vip_range, founds, dns, upstreams, .. } = self;
        // The name must be unique among the cluster's gateways.
        let name = format!("gw-{address}").replace(['.', ':'], "-");
        let name = name.trim_end_matches('-');
        let found = if *founds { "found: true\n" } else { "" };
        let upstreams = upstreams.iter().map(|server| format!("\"{server}\"")).collect::<Vec<_>>().join(", ");
        // By default, DNS queries are forwarded only for private client addresses. IPv6 machines usually have global
        // addresses, so allow this machine's network too.
        let neighbours = IpNet::new_assert(*address, if address.is_ipv6() { 64 } else { 32 }).trunc();
        let clients = match private_networks() {
            private if private.iter().any(|network| network.contains(address)) => String::new(),
            private => format!(", forward_for: {}", json!([private, vec![neighbours]].concat())),
        };
        format!(
            "{MARK}# `isthmus config show FILE` prints every field with its value.\n\
             federation: {federation}\ncluster: {cluster}\ngateway: {name}\nlocality: {locality}\n{found}\
             data_dir: /var/lib/isthmus\nmanifests: {DIRECTORY}/manifests\n\
             address: \"{address}\"\nvip_range: {vip_range}\n\
             listen: {{dns: \"{dns}\"}}\ndns: {{upstreams: [{upstreams}]{clients}}}\n"
        )
    }

    /// Plans the users, the systemd units, and the configuration in `file`. Preserves the operator's edits to that
    /// file.
    fn plan_setup(&self, file: &Path) -> Result<SetupPlan, CliError> {
        let mut plan = SetupPlan::default();
        let program = GATEWAY.plan_installation(&mut plan)?;
        plan.create_directory(file.with_file_name("manifests"));
        let mut config = fs::read_to_string(file).ok().filter(|_| is_marked(file)).unwrap_or_else(|| self.config());
        let former: Option<IpNet> = yaml_value(&config, "vip_range");
        if former != Some(self.vip_range) {
            // Delete the route of the former range here, because the unit removes only the route of the current range.
            former
                .iter()
                .for_each(|range| plan.try_to_run(["ip", "route", "delete", "local", &range.to_string(), "dev", "lo"]));
            config = with_value(&config, "vip_range", &self.vip_range.to_string());
        }
        if self.is_redirected {
            let port = yaml_value(&config, "vip_port").unwrap_or(VIP_PORT);
            config = with_value(&config, "vip_port", &port.to_string());
            let redirect = format!("{} proxy redirect --gateway-port {port}", program.display());
            redirection::plan_unit(
                &mut plan,
                redirection::GATEWAY_UNIT,
                &redirect,
                &format!("--to {}", self.vip_range),
            );
        } else {
            notify(
                "nftables does not work here, so service ports can conflict with this machine's servers: install nftables, and run this again",
            );
        }
        plan.write(file, config);
        Ok(plan)
    }

    /// Returns the unit's drop-in, which makes the machine accept service addresses while the gateway runs.
    fn drop_in(&self) -> String {
        let family = if self.vip_range.addr().is_ipv6() { "-6 " } else { "" };
        let route = |verb: &str| format!("ip {family}route {verb} local {} dev lo", self.vip_range);
        let join =
            if !self.joins { String::new() } else { format!("Environment=\"JOIN=--join @{DIRECTORY}/{TOKEN}\"\n") };
        let rules = redirection::GATEWAY_UNIT;
        let needs = if self.is_redirected { format!("[Unit]\nWants={rules}\nAfter={rules}\n") } else { String::new() };
        format!(
            "{MARK}{needs}[Service]\nExecStartPre=+{}\nExecStopPost=-+{}\n{join}",
            route("replace"),
            route("delete")
        )
    }
}

/// Reads a top-level value of the configuration of this machine's gateway.
fn read_setting<T: DeserializeOwned>(key: &str) -> Option<T> {
    yaml_value(&fs::read_to_string(Path::new(DIRECTORY).join(CONFIG)).ok()?, key)
}

/// Returns the addresses of this machine's gateway.
pub(super) fn configured_addresses() -> ConfiguredAddresses {
    ConfiguredAddresses { own: read_setting("address"), vip_range: read_setting("vip_range") }
}

pub(super) fn run(args: Args) -> Result<(), CliError> {
    let directory = Path::new(DIRECTORY);
    let config = directory.join(CONFIG);
    if config.exists() && !is_marked(&config) && !args.common.dry_run {
        let text = format!("{} is not from `isthmus setup`: this machine has a gateway already", config.display());
        return Err(CliError::Failed(text));
    }
    let token = args.join.as_ref().map(|token| token.read("--join")).transpose()?;
    let MachineAddresses { own: address, vip_range } =
        args.common.choose_addresses(configured_addresses(), token.as_ref())?;
    let (federation, cluster) = membership(&args, token.as_ref())?;
    let locality = match args.locality {
        Some(locality) => locality,
        None => cluster.as_str().parse().map_err(|error| CliError::Usage(format!("--locality is missing: {error}")))?,
    };
    let resolver = SystemResolver::find();
    let free = || if is_free(address, resolver::PORT) { resolver::PORT } else { resolver::GATEWAY_PORT };
    // Keep the configured DNS port: a running gateway occupies it, so it would not appear free.
    let dns = SocketAddr::new(
        address,
        GatewayConfig::load(&config).map_or_else(|_| free(), |earlier| earlier.listen.dns.port()),
    );
    let upstreams = resolver.upstreams(address);

    let founds = token.is_none();
    let joins = token.is_some();
    let is_redirected = redirection::has_nftables();
    let mut gateway = GatewaySetup {
        joins,
        federation,
        cluster,
        locality,
        address,
        vip_range,
        is_redirected,
        founds,
        dns,
        upstreams,
    };

    let mut plan = gateway.plan_setup(&config)?;
    if let Some(token) = &token {
        plan.write_secret(directory.join(TOKEN), format!("{token}\n"), GATEWAY_USER);
    }
    let drop_in = Path::new(UNITS).join(format!("{UNIT}.d/{DROP_IN}"));
    plan.write(&drop_in, gateway.drop_in());
    plan.run(["systemctl", "daemon-reload"]);
    if execute_or_print(&plan, args.common.dry_run)? {
        start(UNIT, SocketAddr::new(address, READINESS))?;
    } else {
        show_start(UNIT)?;
    }
    let mut names = SetupPlan::default();
    if joins {
        gateway.joins = false;
        names.write(&drop_in, gateway.drop_in());
        names.remove(directory.join(TOKEN));
        names.run(["systemctl", "daemon-reload"]);
    }
    // A run without arguments repeats an earlier setup, which may have used --no-dns.
    let is_repeated = args.federation.is_none() && !joins;
    // DNS is configured last, because the gateway must be running to answer.
    let left = if args.common.no_dns || is_repeated { None } else { resolver.plan_dns_setup(&mut names, &[dns]) };
    if execute_or_print(&names, args.common.dry_run)? {
        notify(format_args!("the gateway of {} in {} runs at {address}", gateway.cluster, gateway.federation));
        if let Some(port) = read_setting::<u16>("vip_port") {
            notify(format_args!("a firewall on this machine has to open port {port} for clients without a sidecar"));
        }
        left.into_iter().for_each(|left| notify(format_args!("DNS is left as it is: {left}")));
        notify("next: `isthmus service create NAME --port PORT` offers a service of this machine");
    }
    Ok(())
}

/// Returns the federation and the cluster, from the arguments, the token, or an earlier setup.
fn membership(args: &Args, token: Option<&BearerToken>) -> Result<(FederationDomain, ClusterName), CliError> {
    let federation = token
        .map(|token| token.federation.clone())
        .or_else(|| args.federation.clone())
        .or_else(|| read_setting("federation"));
    let cluster = args
        .cluster
        .clone()
        .or_else(|| token.and_then(|token| token.cluster.clone()))
        .or_else(|| read_setting("cluster"));
    let missing = |flag: &str| {
        CliError::Usage(format!("{flag} is missing: pass it, or use --join with a token that contains the name"))
    };
    Ok((federation.ok_or_else(|| missing("--federation"))?, cluster.ok_or_else(|| missing("--cluster"))?))
}

/// Whether this UDP port is free. Other errors count as free: binding the port may need root.
fn is_free(address: IpAddr, port: u16) -> bool {
    !UdpSocket::bind((address, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_config_is_valid_and_the_systemd_unit_routes_the_vip_range() {
        let valid = "valid";
        for (address, vip_range, founds) in
            [("10.0.0.5", "10.11.0.0/16", true), ("2001:db8::5", "fd00:11::/112", false)]
        {
            let address: IpAddr = address.parse().expect(valid);
            let gateway = GatewaySetup {
                joins: !founds,
                is_redirected: true,
                federation: "acme.mesh".parse().expect(valid),
                cluster: "us-east".parse().expect(valid),
                locality: "us-east".parse().expect(valid),
                address,
                vip_range: vip_range.parse().expect(valid),
                founds,
                dns: (address, 53).into(),
                upstreams: vec![[10, 0, 0, 2].into(), "fd00::2".parse().expect(valid)],
            };
            let config = GatewayConfig::parse(&gateway.config(), Path::new(DIRECTORY)).expect(valid);
            assert_eq!(
                (config.found, config.listen.dns, config.dns.upstreams.len()),
                (founds, (address, 53).into(), 2)
            );
            assert!(config.gateway.as_str().starts_with("gw-"), "{}", config.gateway);
            assert!(config.dns.forward_for.iter().any(|network| network.contains(&address)));
            let drop_in = gateway.drop_in();
            assert!(drop_in.contains(&format!("route replace local {vip_range} dev lo")), "{drop_in}");
            assert_eq!(drop_in.contains("--join @/etc/isthmus/join.token"), !founds, "{drop_in}");
        }
    }
}
