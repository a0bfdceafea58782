//! A pool's connection that has failed over to the standby of `orders`, while nothing else calls the service.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use isthmus_proxy::net::tcp::TcpStream;
use isthmus_settings::sidecar::OUTBOUND_PORT;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::super::applications::read_head;
use super::super::federation::{GATEWAYS, Program};
use super::super::ledger::{Call, Kind};
use super::super::network::Network;
use super::super::world::{MACHINES, WRITERS, World};
use super::super::{check_seeds, seeds};

const KIND: Kind = Kind::OrderOverTcp;
/// The time between an answer and the next write.
const THINK_TIME: Duration = Duration::from_millis(200);
/// The time after the fault at which a connection that is still open fails the test.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Writes on one connection until that ends in a pause. Fails if it ends before an answer.
async fn write_until_ended(world: &World) -> io::Result<()> {
    let (method, name, port) = KIND.request();
    let mut stream = BufReader::new(TcpStream::connect(WRITERS.at(OUTBOUND_PORT)).await?);
    stream.write_all(format!("CONNECT {name}:{port} HTTP/1.1\r\nhost: {name}:{port}\r\n\r\n").as_bytes()).await?;
    read_head(&mut stream).await?;
    loop {
        let number = world.ledger().calls.len();
        world.ledger().calls.push(Call::new(KIND, world.now()));
        stream.write_all(format!("{method} /{number} HTTP/1.1\r\nhost: {name}:{port}\r\n\r\n").as_bytes()).await?;
        read_head(&mut stream).await?;
        if timeout(THINK_TIME, stream.read_u8()).await.is_ok() {
            return Ok(());
        }
    }
}

/// Connects at the start of `fault`. The connection must go to the standby, and end within these seconds after the
/// fault's end.
fn expect_end(within: &Range<f64>, fault: impl AsyncFn(&Arc<World>) + Sync) {
    check_seeds(&seeds(1), "sim-standby", |seed| {
        Network::run(seed, async |network| {
            let world = World::start(network).await;
            sleep(Duration::from_secs(3)).await;
            let (report, ended) = oneshot::channel();
            let client = world.clone();
            world.network.start(WRITERS.ip(), |_| async move {
                sleep(Duration::from_millis(100)).await;
                let written = write_until_ended(&client).await;
                let _ = report.send(written.map(|()| client.now()));
            });

            fault(&world).await;
            let recovered_at = world.now().as_secs_f64();
            let ended = timeout(WAIT_MAX, ended).await.map_err(|_| "the connection stays".to_owned())?;
            let ended_at = ended.expect("a report").map_err(|error| format!("an answer was lost: {error}"))?;

            let after = ended_at.as_secs_f64() - recovered_at;
            let site = world.ledger().calls[0].executions[0].host.0;
            let is_expected = Some(site) != KIND.active_site() && within.contains(&after);
            is_expected.then_some(()).ok_or(format!("the connection to c{site} ended after {after} s"))
        })
    });
}

#[test]
fn connection_ends_only_after_the_last_outage_of_a_flapping_site() {
    expect_end(&(30.0..42.0), async |world| {
        world.cut_off(GATEWAYS[3], 10_000).await;
        sleep(Duration::from_secs(20)).await;
        world.cut_off(GATEWAYS[3], 15_000).await;
    });
}

#[test]
fn connection_ends_when_a_refusing_application_is_back() {
    expect_end(&(30.0..42.0), async |world| {
        let pid = world.running().pids[&(Program::Application, MACHINES[3])];
        world.network.kill(pid);
        // That outlasts the caller's record of refusals, and the time after a return.
        sleep(Duration::from_secs(100)).await;
        world.launch(Program::Application, MACHINES[3]);
    });
}
