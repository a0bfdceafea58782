//! The memory and CPU time of a relay with many gateways behind NAT, which reach each other through it.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use isthmus_tests::bench::{Quantity, Report};
use isthmus_tests::harness::{Spawn, http, wait_until};
use isthmus_tests::wan::RoutedWan;
use serde_json::Value;
use tokio::process::Command;

use super::processor::{Used, memory};

/// The gateways behind NAT, at the sites from 1 on. The relay is at site 0.
const GATEWAYS: u8 = 100;
/// As many of them can all hear each other if the relay has only 20,000 open files. The rest must hear the relay.
const MESHED: u8 = 96;
/// The gateways that join at once.
const AT_ONCE: usize = 4;
/// The time over which the idle federation is measured.
const MEASURED: Duration = Duration::from_secs(20);

pub(crate) fn network() -> Result<RoutedWan, String> {
    let wan = RoutedWan::enter(GATEWAYS + 1)?;
    // Two rules for all sites, because each packet passes them.
    wan.firewall("-A FORWARD ! -o site0 -m conntrack --ctstate NEW,INVALID -j DROP");
    wan.firewall("-t nat -A POSTROUTING -o site0 -j MASQUERADE");
    Ok(wan)
}

pub(crate) async fn measure(wan: &RoutedWan, binary: &Path) -> io::Result<Report> {
    let directory = tempfile::tempdir()?;
    let home = |site: u8| directory.path().join(site.to_string());
    let start = |site: u8, join: &[&str]| {
        fs::create_dir_all(home(site).join("manifests"))?;
        let config = format!(
            "federation: acme.mesh\ncluster: c{site}\nlocality: r/a\ndata_dir: data\nmanifests: manifests\n\
             address: 10.78.{site}.1\nfound: {}\n",
            site == 0
        );
        fs::write(home(site).join("gateway.yaml"), config)?;
        let mut spawn = Spawn::new("gateway", Path::new("ip")).args(["netns", "exec", wan.namespace(site)]);
        if site > 0 {
            // In place of machines of their own: one thread each, which does not displace the relay or another one.
            spawn = spawn.env("TOKIO_WORKER_THREADS", "1").args(["nice", "-n", "19", "chrt", "--batch", "0"]);
        }
        spawn.args([binary]).args(["gateway", "--config", "gateway.yaml"]).args(join).start(&home(site))
    };
    let hears = async |site: u8, clusters: u8| {
        let status = http::get_unix(&home(site).join("data/admin.sock"), "/v1/status").await.ok();
        let status = status.and_then(|status| serde_json::from_str::<Value>(&status.body).ok());
        status.is_some_and(|status| status["clusters"]["up"] == clusters)
    };
    let (mut gateways, mut report, began) = (vec![start(0, &[])?], Report::default(), Instant::now());
    wait_until("the relay to start", async || hears(0, 1).await).await;
    report.figure("memory of the relay alone", Quantity::Bytes(memory("VmHWM:", gateways[0].pid())?));
    for sites in Vec::from_iter(1..=GATEWAYS).chunks(AT_ONCE) {
        for site in sites {
            let mut create = Command::new(binary);
            create.env("ISTHMUS_ADMIN", format!("unix:{}", home(0).join("data/admin.sock").display()));
            let token = create.args(["token", "create", "--cluster", &format!("c{site}")]).output().await?.stdout;
            gateways.push(start(*site, &["--join", String::from_utf8_lossy(&token).trim()])?);
        }
        let last = sites[sites.len() - 1];
        for site in 0..=if last <= MESHED { last } else { 0 } {
            wait_until(&format!("c{site} to hear {last} others"), async || hears(site, last + 1).await).await;
        }
        println!("  {last} gateways after {} s", began.elapsed().as_secs());
    }
    let before = Used::by(gateways[0].pid())?;
    tokio::time::sleep(MEASURED).await;
    let each_second = Used::by(gateways[0].pid())?.since(&before).div_f64(MEASURED.as_secs_f64());
    report.figure("CPU time of the idle relay, each second", Quantity::Time(each_second));
    report.figure(
        format!("peak memory of the relay of {GATEWAYS} gateways"),
        Quantity::Bytes(memory("VmHWM:", gateways[0].pid())?),
    );
    report.figure("peak memory of one of them", Quantity::Bytes(memory("VmHWM:", gateways[1].pid())?));
    Ok(report)
}
