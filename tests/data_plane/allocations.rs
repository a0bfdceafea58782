//! The number of allocations that a request costs. Each takes time, and they come back unnoticed.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use isthmus_model::rules::http::RouteRule;
use tokio::runtime::{Builder, Runtime};
use tokio::task::spawn_blocking;

use crate::federation::{ANY_PORT, Federation, HOST, HTTP, SERVICE, endpoint, reviews};
use crate::mesh_routes::{below, route, rule, to};

/// Enough that work done once, or by a timer, rounds to nothing.
const REQUESTS: u64 = 1_000;
const RESPONSE: &str = "HTTP/1.1 200 OK\r\nServer: test\r\nContent-Type: text/plain\r\nContent-Length: 2\r\n\r\nok";

/// Reads a head. Returns its first line, or `None` at the end of the connection.
fn read_head(stream: &mut BufReader<TcpStream>) -> Option<String> {
    let lines = stream.lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    lines.reduce(|first, _| first)
}

/// Starts an application on a thread of its own, whose allocations are not counted. It serves one connection.
fn application() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).expect("bound");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || {
        let mut stream = BufReader::new(listener.accept().expect("a client").0);
        while read_head(&mut stream).is_some() && stream.get_mut().write_all(RESPONSE.as_bytes()).is_ok() {}
    });
    address
}

/// Returns the allocations per request of the data planes that run on `runtime`, which has only this thread.
fn allocations(runtime: &Runtime, outbound: SocketAddr) -> u64 {
    let send = move || {
        let request = format!("GET / HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nUser-Agent: test\r\nAccept: */*\r\n\r\n");
        let mut stream = BufReader::new(TcpStream::connect(outbound).expect("connected"));
        for _ in 0..REQUESTS {
            stream.get_mut().write_all(request.as_bytes()).expect("written");
            assert_eq!(read_head(&mut stream).as_deref(), Some("HTTP/1.1 200 OK"));
            stream.read_exact(&mut [0; 2]).expect("a body");
        }
    };
    let round = || runtime.block_on(async { spawn_blocking(send).await.expect("answered") });
    // The first round opens connections and fills tables.
    round();
    allocation_counter::measure(round).count_total / REQUESTS
}

#[test]
fn request_through_one_sidecar_stays_within_its_allocation_budget() {
    let runtime = Builder::new_current_thread().enable_all().build().expect("built");
    let app = application();
    let federation = Federation::found(&["us-east"]);
    let service = reviews(vec![endpoint("shop/reviews", app, app, None)], vec![]);
    let caller = runtime.block_on(federation.outbound("us-east", service));
    let count = allocations(&runtime, caller.address);
    assert!(count <= 24, "{count}");

    let [unnamed, named] = [None, Some("shop/reviews#0".into())].map(|name| {
        route(&caller, vec![RouteRule { name, ..rule(below("/"), to(&[(SERVICE, 1)])) }]);
        allocations(&runtime, caller.address)
    });
    assert_eq!(named, unnamed, "counting a request by its route allocates nothing");
}

#[test]
fn request_through_two_sidecars_stays_within_its_allocation_budget() {
    let runtime = Builder::new_current_thread().enable_all().build().expect("built");
    let app = application();
    let federation = Federation::found(&["us-east"]);
    let called = runtime.block_on(federation.workload("us-east", app, app));
    let caller = runtime.block_on(federation.outbound("us-east", reviews(vec![called.endpoint.clone()], vec![])));
    let count = allocations(&runtime, caller.address);
    assert!(count <= 60, "{count}");
}
