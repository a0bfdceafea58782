//! Two demos must not share addresses or a state directory. Both are claimed before anything is started.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::{Context, bail};
use rustix::fs::{FlockOperation, flock};

use super::layout::{DemoCluster, Layout};

/// The last octet and the UDP port that a demo binds in each cluster's block, as a lock. Nothing connects to it.
const MARK: (u8, u16) = (254, 15_000);

/// Exclusive use of the addresses and the state directory until this is dropped. The kernel releases both locks however
/// the process ends.
#[derive(Debug)]
pub(super) struct DemoLock {
    _marks: Vec<UdpSocket>,
    _directory: File,
}

impl DemoLock {
    /// Claims everything in `layout`. The state directory must exist.
    ///
    /// # Errors
    /// When something is in use; the error names the holder if it is known.
    pub(super) fn take(layout: &Layout) -> anyhow::Result<Self> {
        let path = layout.dir.join("demo.lock");
        let directory = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        if flock(&directory, FlockOperation::NonBlockingLockExclusive).is_err() {
            bail!("another demo runs in {}: stop it, or give another --state-dir", layout.dir.display());
        }
        let marks = layout.clusters.iter().map(bind_marker_socket).collect::<anyhow::Result<_>>()?;
        for address in listeners(layout) {
            // The listener is closed again at once; its process will bind it in a moment.
            TcpListener::bind(address).map_err(|error| explain(address, &error))?;
        }
        Ok(Self { _marks: marks, _directory: directory })
    }
}

fn bind_marker_socket(cluster: &DemoCluster) -> anyhow::Result<UdpSocket> {
    let [a, b, block, _] = match cluster.config.listen.east_west {
        SocketAddr::V4(address) => address.ip().octets(),
        SocketAddr::V6(_) => bail!("the demo's addresses are IPv4"),
    };
    let address = SocketAddr::from((Ipv4Addr::new(a, b, block, MARK.0), MARK.1));
    UdpSocket::bind(address).map_err(|error| explain(address, &error))
}

fn listeners(layout: &Layout) -> impl Iterator<Item = SocketAddr> {
    let gateways = layout.clusters.iter().flat_map(|cluster| cluster.config.listen.all().map(|(_, address)| address));
    gateways.chain(layout.workloads().flat_map(|w| [w.app(), w.http(), w.outbound(), w.inbound(), w.status()]))
}

fn explain(address: SocketAddr, error: &io::Error) -> anyhow::Error {
    let advice = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another demo runs there, or one that was killed left its processes (their ids are in its demo.json); \
             stop it, or give another --address-block"
        }
        io::ErrorKind::AddrNotAvailable => {
            "the machine has no such loopback address: Linux has all of 127.0.0.0/8, other systems need them added to lo0"
        }
        _ => "check that this user may listen there",
    };
    anyhow::anyhow!("cannot use {address}: {error}; {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_demo_is_refused_with_the_conflicting_directory_or_address() {
        // Blocks that neither the demo nor any other test uses.
        let block = 244;
        let next = 247;
        let one = tempfile::tempdir().expect("a directory");
        let other = tempfile::tempdir().expect("a directory");
        let refused = |dir: &tempfile::TempDir, block| {
            DemoLock::take(&Layout::new(dir.path(), block)).expect_err("taken").to_string()
        };
        let first = DemoLock::take(&Layout::new(one.path(), block)).expect("free");
        assert!(refused(&one, next).contains("--state-dir"));
        let overlap = refused(&other, block + 2);
        assert!(overlap.contains("127.0.246.254") && overlap.contains("--address-block"), "{overlap}");
        drop(first);
        // A process that another test has just forked holds copies of the closed sockets until it calls `exec`.
        let soon = |holds: &dyn Fn() -> bool| {
            (0..200).any(|_| {
                holds() || {
                    std::thread::sleep(std::time::Duration::from_millis(10));
                    false
                }
            })
        };
        let stranger = TcpListener::bind("127.0.245.1:15053").expect("free");
        assert!(soon(&|| refused(&other, block).contains("127.0.245.1:15053")));
        drop(stranger);
        assert!(soon(&|| DemoLock::take(&Layout::new(other.path(), block)).is_ok()), "free again");
    }
}
