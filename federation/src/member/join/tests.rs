use std::net::SocketAddr;

use isthmus_model::value::digest::Digest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

fn newcomer() -> GatewayName {
    GatewayName {
        federation: "acme.mesh".parse().expect("valid"),
        cluster: "us-west".parse().expect("valid"),
        gateway: "gw-1".parse().expect("valid"),
        locality: "us-west-2/a".parse().expect("valid"),
        east_west: ([127, 0, 0, 1], 15443).into(),
        control: None,
        advertised: Vec::new(),
    }
}

fn token(cluster: &str, contact: SocketAddr) -> BearerToken {
    BearerToken::mint(
        newcomer().federation,
        Some(cluster.parse().expect("valid")),
        vec![contact.into()],
        Digest([7; 32]),
    )
}

async fn refusal(token: &BearerToken) -> String {
    let directory = tempfile::tempdir().expect("a directory");
    let data = DataDir::open(directory.path()).expect("usable");
    let patience = JoinTimeouts { attempt: Duration::from_secs(5), deadline: Duration::ZERO };
    join(&newcomer(), &data, token, patience, &[Connect::tcp()]).await.err().expect("refused").to_string()
}

#[tokio::test]
async fn contact_that_closes_the_connection_gets_a_wrong_federation_hint() {
    // No reply, and the TLS alert `unrecognized_name`.
    for reply in [&[][..], &[21, 3, 3, 0, 2, 2, 112]] {
        let contact = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let token = token("us-west", contact.local_addr().expect("bound"));
        // A gateway of another federation: it closes on a name that is not its own.
        let hang_up = async {
            loop {
                let (mut stream, _) = contact.accept().await.expect("a client");
                assert_ne!(stream.read(&mut [0; 4_096]).await.expect("a ClientHello"), 0);
                stream.write_all(reply).await.expect("written");
            }
        };
        let message = tokio::select! {
            message = refusal(&token) => message,
            () = hang_up => unreachable!("it never ends"),
        };
        assert!(message.contains("it closed the connection: is it a gateway of acme.mesh?"), "{message}");
    }
}

#[tokio::test]
async fn wrong_cluster_error_mentions_workload_tokens() {
    let message = refusal(&token("us-east", ([127, 0, 0, 1], 1).into())).await;
    assert!(message.contains("check `cluster`. A gateway cannot join with a workload token"), "{message}");
}
