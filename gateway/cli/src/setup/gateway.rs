//! `isthmus setup gateway`.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;

use ipnet::IpNet;
use isthmus_identity::BearerToken;
use isthmus_model::name::locality::Locality;
use isthmus_model::name::{ClusterName, FederationDomain};

use super::resolver::{self, Resolver};
use super::units::{GATEWAY, GATEWAY_USER};
use super::{Common, DIRECTORY, DROP_IN, MARK, Plan, UNITS, carry_out, is_marked, show_start, start};
use crate::gateway::TokenArgument;
use crate::{CliError, notify};

pub(super) const EXAMPLES: &str = "\
Examples:
  # The first gateway of a federation
  isthmus setup gateway --federation acme.mesh --cluster us-east
  # One that joins, with a token that a member creates:
  # isthmus token create --cluster us-west > join.token
  isthmus setup gateway --join @join.token
  isthmus setup gateway --federation acme.mesh --cluster us-east --dry-run";

pub(super) const UNIT: &str = "isthmus-gateway.service";
pub(super) const CONFIG: &str = "gateway.yaml";
pub(super) const TOKEN: &str = "join.token";
const READINESS: u16 = 15_021;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The new federation's domain, for its first gateway
    #[arg(long, value_name = "DOMAIN", required_unless_present = "join")]
    federation: Option<FederationDomain>,
    /// The name of this machine's cluster
    #[arg(long, value_name = "NAME", required_unless_present = "join")]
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
struct Gateway {
    /// Whether the next start needs the token.
    joins: bool,
    federation: FederationDomain,
    cluster: ClusterName,
    locality: Locality,
    address: IpAddr,
    vip_range: IpNet,
    founds: bool,
    dns: SocketAddr,
    /// The DNS servers for names outside the federation.
    upstreams: Vec<IpAddr>,
}

impl Gateway {
    fn config(&self) -> String {
        let Self { federation, cluster, locality, address, vip_range, founds, dns, upstreams, .. } = self;
        // The name must be unique among the cluster's gateways.
        let name = format!("gw-{address}").replace(['.', ':'], "-");
        let found = if *founds { "found: true\n" } else { "" };
        let upstreams = upstreams.iter().map(|server| format!("\"{server}\"")).collect::<Vec<_>>().join(", ");
        format!(
            "{MARK}# `isthmus config show FILE` prints every field with its value.\n\
             federation: {federation}\ncluster: {cluster}\ngateway: {name}\nlocality: {locality}\n{found}\
             data_dir: /var/lib/isthmus\nmanifests: {DIRECTORY}/manifests\n\
             address: \"{address}\"\nvip_range: {vip_range}\n\
             listen: {{dns: \"{dns}\"}}\ndns: {{upstreams: [{upstreams}]}}\n"
        )
    }

    /// Returns the unit's drop-in, which makes the machine accept service addresses while the gateway runs.
    fn drop_in(&self) -> String {
        let family = if self.vip_range.addr().is_ipv6() { "-6 " } else { "" };
        let route = |verb: &str| format!("ip {family}route {verb} local {} dev lo", self.vip_range);
        let join =
            if !self.joins { String::new() } else { format!("Environment=\"JOIN=--join @{DIRECTORY}/{TOKEN}\"\n") };
        format!("{MARK}[Service]\nExecStartPre=+{}\nExecStopPost=-+{}\n{join}", route("replace"), route("delete"))
    }
}

pub(super) fn run(args: Args) -> Result<(), CliError> {
    let (directory, address) = (Path::new(DIRECTORY), args.common.address()?);
    let config = directory.join(CONFIG);
    if config.exists() && !is_marked(&config) && !args.common.dry_run {
        let text = format!("{} is not from `isthmus setup`: this machine has a gateway already", config.display());
        return Err(CliError::Failed(text));
    }
    let token = args.join.as_ref().map(|token| token.read("--join")).transpose()?;
    let (federation, cluster) = membership(&args, token.as_ref())?;
    let locality = match args.locality {
        Some(locality) => locality,
        None => cluster.as_str().parse().map_err(|error| CliError::Usage(format!("--locality is missing: {error}")))?,
    };
    let resolver = Resolver::find();
    let port = if is_free(address, resolver::PORT) { resolver::PORT } else { resolver::GATEWAY_PORT };
    let dns = SocketAddr::new(address, port);
    let upstreams = resolver.upstreams(address);
    let vip_range = args.common.vip_range;
    let (founds, joins) = (token.is_none(), token.is_some());
    let mut gateway = Gateway { joins, federation, cluster, locality, address, vip_range, founds, dns, upstreams };

    let mut plan = Plan::default();
    GATEWAY.prepare(&mut plan)?;
    plan.create_directory(directory.join("manifests"));
    // After a failed setup, the operator may have corrected the file.
    if !config.exists() || args.common.dry_run {
        plan.write(&config, gateway.config());
    }
    if let Some(token) = &token {
        plan.write_secret(directory.join(TOKEN), format!("{token}\n"), GATEWAY_USER);
    }
    let drop_in = Path::new(UNITS).join(format!("{UNIT}.d/{DROP_IN}"));
    plan.write(&drop_in, gateway.drop_in());
    plan.run(["systemctl", "daemon-reload"]);
    if carry_out(&plan, args.common.dry_run)? {
        start(UNIT, SocketAddr::new(address, READINESS))?;
    } else {
        show_start(UNIT)?;
    }
    let mut names = Plan::default();
    if joins {
        gateway.joins = false;
        names.write(&drop_in, gateway.drop_in());
        names.remove(directory.join(TOKEN));
        names.run(["systemctl", "daemon-reload"]);
    }
    // DNS is configured last, because the gateway must be running to answer.
    let left = if args.common.no_dns { None } else { resolver.wire(&mut names, &[dns]) };
    if carry_out(&names, args.common.dry_run)? {
        notify(format_args!("the gateway of {} in {} runs at {address}", gateway.cluster, gateway.federation));
        left.into_iter().for_each(|left| notify(format_args!("DNS is left as it is: {left}")));
        notify("next: `isthmus service create NAME --port PORT` offers a service of this machine");
    }
    Ok(())
}

/// Returns the federation and the cluster, from the arguments or the token.
fn membership(args: &Args, token: Option<&BearerToken>) -> Result<(FederationDomain, ClusterName), CliError> {
    let federation = token.map(|token| token.federation.clone()).or_else(|| args.federation.clone());
    let cluster = args.cluster.clone().or_else(|| token.and_then(|token| token.cluster.clone()));
    let missing = |flag: &str| CliError::Usage(format!("{flag} is missing: the token does not say it"));
    Ok((federation.ok_or_else(|| missing("--federation"))?, cluster.ok_or_else(|| missing("--cluster"))?))
}

/// Whether this UDP port is free. Other errors count as free: binding the port may need root.
fn is_free(address: IpAddr, port: u16) -> bool {
    !UdpSocket::bind((address, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use isthmus_config::GatewayConfig;

    use super::*;

    #[test]
    fn the_configuration_is_a_valid_one_and_the_unit_has_the_route() {
        let valid = "valid";
        for (address, vip_range, founds) in [("10.0.0.5", "10.11.0.0/16", true), ("fd00::5", "fd00:11::/112", false)] {
            let address: IpAddr = address.parse().expect(valid);
            let gateway = Gateway {
                joins: !founds,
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
            let drop_in = gateway.drop_in();
            assert!(drop_in.contains(&format!("route replace local {vip_range} dev lo")), "{drop_in}");
            assert_eq!(drop_in.contains("--join @/etc/isthmus/join.token"), !founds, "{drop_in}");
        }
    }
}
