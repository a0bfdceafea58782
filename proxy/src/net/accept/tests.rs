use super::*;

/// From the documentation range (RFC 3849): on no interface.
const ROUTED: &str = "[2001:db8::1]:0";

#[tokio::test]
async fn an_ipv6_address_of_a_routed_range_can_be_bound() {
    let address: SocketAddr = ROUTED.parse().expect("valid");
    match LimitedListener::bind_with_kind(address, AddressKind::RoutedRange, Direction::Outbound) {
        Ok(listener) => assert_eq!(listener.local_addr().ip(), address.ip()),
        // A machine without IPv6 at all.
        Err(error) => assert_eq!(error.source.raw_os_error(), Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())),
    }
    assert!(LimitedListener::bind(address, Direction::Outbound).is_err(), "only for what is routed, not by mistake");
}

/// An address in use, and its socket.
fn taken() -> (SocketAddr, std::net::TcpListener) {
    let predecessor = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    (predecessor.local_addr().expect("bound"), predecessor)
}

#[tokio::test(start_paused = true)]
async fn bind_retries_until_the_previous_process_releases_the_port() {
    let (address, predecessor) = taken();
    let mut predecessor = Some(predecessor);
    let mut tries = 0;
    let bound = retry_while_in_use(async || {
        tries += 1;
        if tries == 3 {
            predecessor.take();
        }
        LimitedListener::bind(address, Direction::Inbound)
    })
    .await;
    assert_eq!((bound.expect("free by now").local_addr(), tries), (address, 3));
}

#[tokio::test(start_paused = true)]
async fn bind_fails_after_a_timeout_if_the_address_stays_in_use() {
    let (address, _other) = taken();
    let begun = Instant::now();
    let error =
        retry_while_in_use(async || LimitedListener::bind(address, Direction::Inbound)).await.expect_err("taken");
    assert!(error.to_string().contains("the port is free"), "{error}");
    assert!(begun.elapsed() >= PREDECESSOR_PATIENCE);
    let begun = Instant::now();
    retry_while_in_use(async || LimitedListener::bind("192.0.2.1:0".parse().expect("valid"), Direction::Inbound))
        .await
        .expect_err("not the machine's");
    assert_eq!(begun.elapsed(), Duration::ZERO, "waiting does not help");
}

#[tokio::test]
async fn connections_are_accepted_without_nagles_delay() {
    let listener =
        LimitedListener::bind("127.0.0.1:0".parse().expect("valid"), Direction::Inbound).expect("a free port");
    let _client = TcpStream::connect(listener.local_addr()).await.expect("connected");
    let metrics = Metrics::register(&mut prometheus_client::registry::Registry::default());
    let shutdown = CancellationToken::new();
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let stop = shutdown.clone();
    let handle = |accepted: AcceptedConnection| {
        let sender = sender.clone();
        let stop = stop.clone();
        async move {
            sender.send(accepted.stream.kernel_socket().expect("a socket").nodelay()).expect("heard");
            stop.cancel();
        }
    };
    listener.run(&metrics, shutdown, handle).await;
    assert!(receiver.recv().await.expect("accepted").expect("an open socket"), "its listener's option is its own");
}

#[tokio::test]
async fn gated_listener_refuses_connections_while_closed() {
    let (gate, open) = watch::channel(false);
    let mut listener =
        GatedListener::bind(([127, 0, 0, 1], 0).into(), AddressKind::Machine).expect("a port").only_while(open);
    let address = listener.local_addr();
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    for round in 0..3 {
        assert!(TcpStream::connect(address).await.is_err(), "round {round}");
        gate.send_replace(true);
        while TcpStream::connect(address).await.is_err() {
            tokio::task::yield_now().await;
        }
        gate.send_replace(false);
        while TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    }
}
