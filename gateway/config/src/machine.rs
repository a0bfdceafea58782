//! Checks for conditions on this machine that keep a gateway with a valid configuration from starting.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use isthmus_settings::sidecar::SidecarListeners;

use super::{CatalogSource, GatewayConfig};

/// The directory, beside the gateway's configuration, where `isthmus setup sidecar` writes configurations.
pub const SIDECARS: &str = "sidecars";

/// Tries the resources that the gateway will need, and returns the failures.
#[must_use]
pub fn obstacles(config: &GatewayConfig) -> Vec<String> {
    let mut obstacles = Vec::new();
    if let CatalogSource::Manifests(directory) = &config.source
        && !directory.is_dir()
    {
        obstacles.push(format!("`manifests`: there is no directory {}; create it", directory.display()));
    }
    // A running gateway holds these ports itself. Other users may not connect to its socket, but can see that it
    // exists.
    let answer = UnixStream::connect(config.admin_socket()).map_err(|error| error.kind());
    let is_running = !matches!(answer, Err(ErrorKind::NotFound | ErrorKind::ConnectionRefused));
    let mut foreign = BTreeSet::new();
    for (field, address) in listeners(config) {
        let tried = TcpListener::bind(address).map(drop);
        let tried =
            tried.and_then(|()| if field == "listen.dns" { UdpSocket::bind(address).map(drop) } else { Ok(()) });
        match tried.map_err(|error| error.kind()) {
            Err(ErrorKind::AddrInUse) if !is_running => {
                obstacles.push(format!("`{field}`: another program has {address}; end it, or set another port"))
            }
            Err(ErrorKind::AddrNotAvailable) if foreign.insert(address.ip()) => obstacles.push(format!(
                "`{field}`: {} is not an address of this machine; set `address` or `{field}` to one that is",
                address.ip()
            )),
            // Other errors, such as for ports below 1024, may only mean that this user has fewer rights than the
            // gateway.
            _ => {}
        }
    }
    obstacles
}

/// Every address at which the gateway listens, with its field.
fn listeners(config: &GatewayConfig) -> impl Iterator<Item = (String, SocketAddr)> {
    let listen = config.listen.all().map(|(name, address)| (format!("listen.{name}"), address));
    let ingress = config.ingress.iter().flat_map(|ingress| {
        let http = ingress.http.map(|address| ("ingress.http".to_owned(), address));
        [("ingress.https".to_owned(), ingress.https)].into_iter().chain(http)
    });
    listen.into_iter().chain(ingress)
}

/// Returns the port conflicts between the gateway and the sidecars configured below `directory`. Skips configurations
/// that are invalid or unreadable.
#[must_use]
pub fn conflicts(config: &GatewayConfig, directory: &Path) -> Vec<String> {
    let files = fs::read_dir(directory.join(SIDECARS)).into_iter().flatten().filter_map(Result::ok);
    let mut files: Vec<_> =
        files.map(|file| file.path()).filter(|file| file.extension().is_some_and(|is| is == "yaml")).collect();
    files.sort();
    let mut conflicts = Vec::new();
    for (file, sidecar) in files.iter().filter_map(|file| Some((file, SidecarListeners::load(file).ok()?))) {
        let metrics = (!sidecar.metrics_optional).then_some(sidecar.metrics);
        for wanted in [sidecar.outbound, sidecar.inbound].into_iter().chain(metrics) {
            let is_same = |address: &SocketAddr| {
                address.port() == wanted.port()
                    && (covers(address.ip(), wanted.ip()) || covers(wanted.ip(), address.ip()))
            };
            let same = listeners(config).filter(|(_, address)| is_same(address));
            conflicts.extend(same.map(|(field, _)| {
                format!(
                    "`{field}`: the sidecar of {} also listens on {wanted}; set another port in one of the files",
                    file.display()
                )
            }));
        }
    }
    conflicts
}

/// Whether a listener at `address` also gets connections to `other`.
fn covers(address: IpAddr, other: IpAddr) -> bool {
    address == other || (address.is_unspecified() && (address.is_ipv6() || other.is_ipv4()))
}

/// Whether this machine's clock is set by a time server, as far as systemd knows.
#[must_use]
pub fn has_synchronized_clock() -> bool {
    let asked = Command::new("timedatectl").args(["show", "-p", "NTPSynchronized", "--value"]).output();
    !asked.is_ok_and(|output| output.status.success() && output.stdout.starts_with(b"no"))
}

#[cfg(test)]
mod tests {
    use isthmus_tests::harness::Loopback;

    use super::*;

    #[test]
    fn a_missing_directory_a_foreign_address_and_a_port_in_use_are_reported_once_each() {
        let block = Loopback::block();
        let here = block.ip(1);
        let text = |address: &str| {
            format!(
                "federation: acme.mesh\ncluster: us-east\nlocality: us-east-1/a\ndata_dir: /nonexistent/data\n\
                 manifests: /nonexistent/manifests\naddress: {address}\nlisten: {{admin: '{}:15000'}}\n",
                here
            )
        };
        let reported = |address: &str| {
            obstacles(&GatewayConfig::parse(&text(address), Path::new("/")).expect("a valid configuration"))
        };
        let directory = "`manifests`: there is no directory /nonexistent/manifests; create it";
        assert_eq!(reported(&here.to_string()), [directory]);
        let taken = UdpSocket::bind((here, 15053)).expect("a free port");
        let in_use = format!("`listen.dns`: another program has {}:15053; end it, or set another port", here);
        assert_eq!(reported(&here.to_string()), [directory.to_owned(), in_use]);
        // A gateway that is running has the port itself.
        let directory_of_data = tempfile::tempdir().expect("a directory");
        let running =
            text(&here.to_string()).replace("/nonexistent/data", &directory_of_data.path().display().to_string());
        let config = GatewayConfig::parse(&running, Path::new("/")).expect("a valid configuration");
        let socket = std::os::unix::net::UnixListener::bind(config.admin_socket()).expect("a socket");
        assert_eq!(obstacles(&config), [directory]);
        drop((taken, socket));
        let foreign = reported("192.0.2.1");
        assert!(
            foreign.len() == 2 && foreign[1].contains("192.0.2.1 is not an address of this machine"),
            "{foreign:?}"
        );
    }

    #[test]
    fn port_conflict_between_sidecar_and_gateway_is_found_from_their_configs() {
        let directory = tempfile::tempdir().expect("a directory");
        let sidecars = directory.path().join(SIDECARS);
        fs::create_dir(&sidecars).expect("a directory");
        let sidecar = |name: &str, more: &str| {
            let text = "gateway_socket: /run/control.sock\nfederation: acme.mesh\ncluster: us-east\nworkload_address: 127.0.0.1\n";
            fs::write(sidecars.join(name), text.to_owned() + more).expect("written");
        };
        sidecar("web.yaml", "outbound: '0.0.0.0:15001'\n");
        sidecar("other.yaml", "outbound: 127.0.0.1:16001\n");
        let gateway =
            "federation: acme.mesh\ncluster: us-east\nlocality: us-east-1/a\ndata_dir: data\nmanifests: manifests\n";
        let config = GatewayConfig::parse(gateway, directory.path()).expect("a valid configuration");
        let found = conflicts(&config, directory.path());
        assert!(found.len() == 1 && found[0].contains("web.yaml also listens on 0.0.0.0:15001"), "{found:?}");
    }
}
