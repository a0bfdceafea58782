//! NTLM and Negotiate authenticate a connection, not a request: later requests on it count as that user's.

use std::net::SocketAddr;
use std::time::Duration;

use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::view::Extent;
use isthmus_proxy::listeners::ListenerRole;
use isthmus_tests::harness::pace_clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, echo, endpoint, read_head, remote, reviews, splicing_gateway, status,
};

/// A server like IIS: a login takes two requests on one connection, and holds for later ones. Also returns the number
/// of logged-in connections.
async fn iis() -> (SocketAddr, watch::Receiver<usize>) {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let (logged_in, count) = watch::channel(0);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let logged_in = logged_in.clone();
            tokio::spawn(async move {
                let mut user = None;
                let _ = serve(stream, &mut user, &logged_in).await;
                if user.is_some() {
                    logged_in.send_modify(|count| *count -= 1);
                }
            });
        }
    });
    (address, count)
}

async fn serve(
    mut stream: TcpStream,
    user: &mut Option<String>,
    logged_in: &watch::Sender<usize>,
) -> std::io::Result<()> {
    let mut is_challenged = false;
    loop {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        let head = String::from_utf8_lossy(&head).to_ascii_lowercase();
        if head.contains("authorization: ntlm negotiate") {
            is_challenged = true;
        } else if let Some((_, name)) = head.split_once("authorization: ntlm user=")
            && is_challenged
        {
            *user = name.lines().next().map(str::to_owned);
            logged_in.send_modify(|count| *count += 1);
        }
        let answer = match user {
            Some(user) => {
                let text = format!("you are {user}");
                format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len())
            }
            None => {
                let challenge = if is_challenged { "NTLM challenge" } else { "NTLM" };
                format!("HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: {challenge}\r\nContent-Length: 0\r\n\r\n")
            }
        };
        stream.write_all(answer.as_bytes()).await?;
    }
}

/// One request on a connection that stays open.
async fn ask(stream: &mut TcpStream, authorization: &str) -> String {
    let fields = if authorization.is_empty() { String::new() } else { format!("Authorization: {authorization}\r\n") };
    let request = format!("GET http://{HOST}:{HTTP}/ HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\n{fields}\r\n");
    stream.write_all(request.as_bytes()).await.expect("written");
    let head = read_head(stream).await;
    let length = head.to_ascii_lowercase().split_once("content-length: ").map(|(_, rest)| rest.to_owned());
    let length: usize = length.and_then(|rest| rest.lines().next()?.parse().ok()).expect("a length");
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.expect("a body");
    format!("{head}{}", String::from_utf8_lossy(&body))
}

#[tokio::test(start_paused = true)]
async fn a_login_applies_only_to_its_clients_connection() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let (server, mut logged_in) = iis().await;
    let bare = endpoint("shop/legacy", server, echo().await, None);
    let other = endpoint("shop/legacy", iis().await.0, echo().await, None);
    let west = federation.workload("us-west", server, echo().await).await;
    let by_session = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    let legacy = reviews(vec![bare.clone(), other.clone()], vec![]);
    let by_gateway = remote("us-west", OtherRegion, federation.terminating_gateway("us-west", legacy).await);
    for (what, service) in [
        ("to an instance without a sidecar", reviews(vec![bare.clone()], vec![])),
        ("to one of two instances", reviews(vec![bare, other], vec![])),
        ("through a sidecar of another cluster", reviews(vec![], vec![by_session])),
        ("through a gateway that has a choice", reviews(vec![], vec![by_gateway])),
    ] {
        let east = federation.outbound("us-east", service).await;
        let virtual_address = federation.listen_as(
            &east,
            ListenerRole::Service { name: crate::federation::service(), port: HTTP, extent: Extent::Clusterset },
        );
        for entrance in [east.address, virtual_address, federation.ingress(&east)] {
            let mut alice = TcpStream::connect(entrance).await.expect("connected");
            let mut stranger = TcpStream::connect(entrance).await.expect("connected");
            assert_eq!(status(&ask(&mut alice, "").await), "401", "{what}");
            assert!(ask(&mut alice, "NTLM negotiate").await.contains("NTLM challenge"), "{what}");
            for authorization in ["NTLM user=alice", "", ""] {
                let answer = ask(&mut alice, authorization).await;
                assert!(answer.ends_with("you are alice"), "{what}: {answer}");
                assert_eq!(status(&ask(&mut stranger, "").await), "401", "{what}");
            }
            drop(alice);
            let closed = timeout(Duration::from_secs(3), logged_in.wait_for(|count| *count == 0));
            closed.await.expect("it ends with its client").expect("the server runs");
            assert_eq!(status(&ask(&mut stranger, "").await), "401", "{what}");
        }
    }
}
