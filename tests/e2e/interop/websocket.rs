//! WebSocket with the `websockets` library of Python at both ends.

use std::ffi::OsString;

use isthmus_tests::harness::{Spawn, wait_until};

use super::{FROM_PYPI, Pair, Port, beside, run, url};
use crate::federation::host;

const SERVICE: &str = "talk";
const PORT: u16 = 9080;
/// The client's output on success.
const THROUGH: &str = "all as it should be";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages"]
async fn the_mesh_is_transparent_to_websockets() {
    let python = FROM_PYPI.join("python");
    let pair = Pair::run(SERVICE, &[Port::new("http", PORT)], |directory, address| {
        let args =
            [beside("websocket_server.py").into_os_string(), address.to_string().into(), PORT.to_string().into()];
        Spawn::new("websocket", &python).args(args).start(directory).expect("Python runs")
    })
    .await;
    let by_proxy = |proxy| vec![url(SERVICE, PORT, "").replace("http:", "ws:"), format!("--proxy=http://{proxy}")];
    let at_address = vec![format!("ws://{}:{PORT}", host(SERVICE)), format!("--host={}", pair.vip)];
    let ways = [by_proxy(pair.sidecar()), by_proxy(pair.egress()), at_address];
    for way in &ways {
        let args = [beside("websocket_client.py").into_os_string()].into_iter().chain(way.iter().map(OsString::from));
        let ended = run(&python, args, &[]).await;
        assert!(ended.success && ended.output().contains(THROUGH), "{way:?}: {}", ended.output());
    }
    // The server received each client's close code and reason.
    let heard = async || pair.server.stdout().matches("closed with 4002: enough").count() == ways.len();
    wait_until("the server to hear why connections were closed", heard).await;
}
