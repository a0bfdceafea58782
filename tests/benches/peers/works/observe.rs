//! The cost per request of logging every request at both sidecars.

use std::io;

use isthmus_tests::bench::{Quantity, Report};

use crate::backends;
use crate::callgrind::instructions;
use crate::installed::Programs;
use crate::isthmus::{Cluster, INBOUND, OUTBOUND, Service, host};
use crate::peer::Peer;
use crate::stage::{HTTP, Stage, hosts, open_to_http};

/// The maximum instructions per request, as a multiple of the baseline.
const INSTRUCTIONS_MAX: f64 = 1.03;
const SERVICE: &str = "echo";

pub(crate) async fn measure(programs: &Programs, report: &mut Report) -> io::Result<()> {
    let mut counts = Vec::new();
    for logged in ["off", "all"] {
        for side in ["client", SERVICE] {
            counts.push(count(programs, logged, side).await?);
        }
    }
    for (side, name) in ["caller's", "application's"].into_iter().enumerate() {
        let (without, with) = (counts[side], counts[side + 2]);
        let what = format!(
            "observe: {name} sidecar, instructions a request with a line for each ({with:.0}) for none ({without:.0})"
        );
        report.at_most(what, Quantity::Times(with / without), Quantity::Times(INSTRUCTIONS_MAX));
    }
    Ok(())
}

/// The instructions of one request at the sidecar of `side`.
async fn count(programs: &Programs, logged: &str, side: &str) -> io::Result<f64> {
    let stage = Stage::new()?;
    let _backend = backends::nginx(&stage, programs).await?;
    let address = stage.ip(hosts::SERVER);
    let service = Service { name: SERVICE, ports: &[("http", HTTP)], address, sidecar_port: Some(INBOUND) };
    let extra = format!("access_log: {{requests: {logged}}}\n");
    let cluster = Cluster::start_with(&stage, hosts::GATEWAY, &[service.file()], &extra, None).await?;
    let valgrind = programs.valgrind.needed()?;
    let counted = |name: &str| (name == side).then_some(valgrind);
    let server = cluster.sidecar_under(&stage, SERVICE, hosts::SERVER, counted(SERVICE)).await?;
    let client = cluster.sidecar_under(&stage, "client", hosts::CLIENT, counted("client")).await?;
    let peers = [Peer::new(side, stage.at(hosts::CLIENT, OUTBOUND), vec![client, server])];
    open_to_http(&peers, SERVICE).await?;
    let process = &peers[0].processes[usize::from(side == SERVICE)];
    let host = format!("{}:{HTTP}", host(SERVICE));
    instructions(process, side, cluster.directory(), peers[0].at, &host).await
}
