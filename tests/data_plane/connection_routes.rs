//! TCPRoutes and TLSRoutes: connections to a service go elsewhere, by weight or by the server name that the client asks
//! for.

use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_model::rules::http::{Match, RouteAction, RouteBackend, RouteRule, ServiceRoute, ServiceRoutes};
use isthmus_model::view::{Extent, Service, View};
use isthmus_proxy::listeners::ListenerRole;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::federation::{ANY_PORT, Federation, SERVICE, TCP, app, endpoint, reviews, unsaid};
use crate::mesh_routes::name;

/// An application that says its name at once, as a mail server does.
async fn greeter(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(name.as_bytes()).await;
            let _ = stream.shutdown().await;
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    });
    address
}

/// A TLS ClientHello for a server name.
fn hello(name: &str) -> Vec<u8> {
    let sized = |bytes: &[u8]| [&u16::try_from(bytes.len()).expect("short").to_be_bytes(), bytes].concat();
    let names = sized(&[&[0], &*sized(name.as_bytes())].concat());
    let extensions = sized(&[&[0, 0], &*sized(&names)].concat());
    let body = [&[3, 3], &[7; 32][..], &[0, 0, 2, 0x13, 1, 1, 0], &extensions].concat();
    let message = [&[1, 0], &*sized(&body)].concat();
    [&[22, 3, 1], &*sized(&message)].concat()
}

/// Returns the name of the application that answers a client which sends `first`.
async fn answered(address: SocketAddr, first: &[u8]) -> String {
    let mut answer = String::new();
    // A refusal is a reset, which any of these steps may see.
    if let Ok(mut client) = TcpStream::connect(address).await
        && client.write_all(first).await.is_ok()
    {
        let _ = client.read_to_string(&mut answer).await;
    }
    answer
}

/// A route that divides connections between the versions of a service.
fn divided(weights: [(&str, u32); 2]) -> ServiceRoute {
    let backends = weights.map(|(service, weight)| RouteBackend::new(name(service), TCP, weight));
    let rule = RouteRule::new(vec![Match::default()], RouteAction::Forward(backends.into()));
    ServiceRoute { rules: Arc::from([rule]), ..to(SERVICE, &[]) }
}

/// A route to a service, for connections that ask for these names.
fn to(service: &str, names: &[&str]) -> ServiceRoute {
    let rule =
        RouteRule::new(vec![Match::default()], RouteAction::Forward(vec![RouteBackend::new(name(service), TCP, 1)]));
    let names = names.iter().map(|name| name.parse().expect("valid")).collect();
    ServiceRoute {
        ports: Arc::from([TCP]),
        rules: Arc::from([rule]),
        server_names: Some(names),
        in_order: false,
        clients: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_follow_the_routes_of_their_port() {
    let federation = Federation::found(&["us-east"]);
    let web = app("web").await;
    let at = async |name| reviews(vec![endpoint(SERVICE, web, greeter(name).await, None)], vec![]);
    let service = at("itself").await;
    let client = federation.outbound("us-east", service.clone()).await;
    let next = Service { name: name("shop/next"), ..at("next").await };
    let other = Service { name: name("shop/other"), ..at("other").await };
    client.view.send_modify(|view| *view = Arc::new(View::clone(view).with_services([next, other])));
    let address = federation
        .listen_as(&client, ListenerRole::Service { name: name(SERVICE), port: TCP, extent: Extent::Clusterset });
    let by_name = vec![to("shop/next", &["www.example.com"]), to("shop/other", &["*.example.com"])];
    let www = hello("www.example.com");
    let below = hello("a.example.com");
    let org = hello("example.org");
    for (routes, first, expected) in [
        (vec![], &[][..], "itself"),
        (vec![to("shop/next", &[])], &[], "next"),
        (vec![to("shop/nobody", &[])], &[], ""),
        (by_name.clone(), &www, "next"),
        (by_name.clone(), &below, "other"),
        (by_name.clone(), &org, ""),
        (by_name, b"GET / HTTP/1.1\r\n\r\n", ""),
    ] {
        let routes = ServiceRoutes::new(routes).expect("few");
        for is_declared in [true, false] {
            client.view.send_modify(|view| {
                let service = Service { routes: routes.clone(), ..service.clone() };
                let service = if is_declared { service } else { unsaid(service) };
                *view = Arc::new(View::clone(view).with_services([service]));
            });
            assert_eq!(answered(address, first).await, expected, "{first:?} {is_declared}");
        }
    }
    let halves = ServiceRoutes::new(vec![divided([("shop/next", 50), ("shop/other", 50)])]).expect("few");
    client
        .view
        .send_modify(|view| *view = Arc::new(View::clone(view).with_services([Service { routes: halves, ..service }])));
    let mut next = 0;
    for _ in 0..100 {
        next += usize::from(answered(address, &[]).await == "next");
    }
    assert!((25..=75).contains(&next), "{next} of 100");
}

#[tokio::test(flavor = "multi_thread")]
async fn routed_bytes_carry_no_forged_identity_to_a_port_without_a_protocol() {
    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nX-Forwarded-Client-Cert: forged\r\n\r\n";
    let federation = Federation::found(&["us-east"]);
    let web = app("web").await;
    let backend = Service { name: name("shop/next"), ..reviews(vec![endpoint(SERVICE, web, web, None)], vec![]) };
    let routes = ServiceRoutes::new(vec![to("shop/next", &[])]).expect("few");
    for (backend, passes) in [(backend.clone(), true), (unsaid(backend), false)] {
        let client =
            federation.outbound("us-east", Service { routes: routes.clone(), ..reviews(vec![], vec![]) }).await;
        client.view.send_modify(|view| *view = Arc::new(View::clone(view).with_services([backend])));
        let address = federation
            .listen_as(&client, ListenerRole::Service { name: name(SERVICE), port: TCP, extent: Extent::Clusterset });

        let mut stream = TcpStream::connect(address).await.expect("connected");
        let _ = stream.write_all(REQUEST).await;
        let _ = stream.shutdown().await;
        let mut answer = String::new();
        let _ = stream.read_to_string(&mut answer).await;
        assert_eq!(answer.contains("forged"), passes, "{answer}");
    }
}
