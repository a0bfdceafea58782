//! Interim responses: early hints and `100 Continue`.

use std::net::SocketAddr;

use isthmus_tests::harness::wait_until;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::federation::{ANY_PORT, Federation, HOST, HTTP};
use crate::framing::{FINE, ask, scripted, ways};

const HINTED: &str = "HTTP/1.1 103 Early Hints\r\nLink: </style.css>; rel=preload\r\nX-Isthmus-Outcome: denied\r\n\r\n\
                      HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine";

#[tokio::test(flavor = "multi_thread")]
async fn early_hints_reach_the_client_before_the_final_response() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (app, _requests) = scripted(HINTED).await;
    for east in ways(&federation, app).await {
        let heard = ask(&east, "GET /", "Connection: close\r\n\r\n").await;
        let (hints, response) = heard.split_once("\r\n\r\n").expect("two heads");
        assert_eq!(hints.to_lowercase(), "http/1.1 103 early hints\r\nlink: </style.css>; rel=preload", "{heard}");
        assert!(response.starts_with("HTTP/1.1 200 OK") && response.ends_with("fine"), "{heard}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_characters_in_the_request_target_are_percent_encoded() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (app, mut requests) = scripted(FINE).await;
    for east in ways(&federation, app).await {
        let heard = ask(&east, "GET /a?query=up{job=\"api\"}&b=%7B", "Connection: close\r\n\r\n").await;
        assert!(heard.starts_with("HTTP/1.1 200"), "{heard}");
        let came = requests.recv().await.expect("a request");
        assert!(came.starts_with("GET /a?query=up%7Bjob=%22api%22%7D&b=%7B HTTP/1.1\r\n"), "{came}");
    }
}

/// The length of an upload that is too large to buffer for a retry.
const LENGTH: usize = 100_000;

/// An application that takes what is sent to `/taken` and refuses the rest by its head. It counts the bytes of bodies.
async fn choosy(bytes: watch::Sender<usize>) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let bytes = bytes.clone();
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    stream.read_line(&mut head).await.expect("a head");
                }
                assert!(head.contains("Expect: 100-continue"), "{head}");
                let answer = if head.starts_with("PUT /taken") {
                    stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await.expect("written");
                    stream.read_exact(&mut vec![0; LENGTH]).await.expect("a body");
                    bytes.send_modify(|bytes| *bytes += LENGTH);
                    "HTTP/1.1 201 Created\r\nContent-Length: 0\r\n\r\n"
                } else {
                    "HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n"
                };
                stream.write_all(answer.as_bytes()).await.expect("written");
                while let Ok(1..) = stream.read(&mut [0; 1024]).await {
                    bytes.send_modify(|bytes| *bytes += 1);
                }
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn expect_100_continue_is_decided_by_the_application() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (bytes, came) = watch::channel(0);
    let app = choosy(bytes).await;
    for (number, east) in (1..).zip(ways(&federation, app).await) {
        for (path, expected) in [("/refused", "HTTP/1.1 413"), ("/taken", "HTTP/1.1 100")] {
            let mut stream = BufReader::new(TcpStream::connect(east.address).await.expect("connected"));
            let head = format!(
                "PUT {path} HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nExpect: 100-continue\r\nContent-Length: {LENGTH}\r\n\r\n"
            );
            stream.write_all(head.as_bytes()).await.expect("written");
            let mut heard = String::new();
            stream.read_line(&mut heard).await.expect("a line");
            assert!(heard.starts_with(expected), "{path}: {heard}");
            if path == "/taken" {
                stream.write_all(&[b'x'; LENGTH]).await.expect("written");
                stream.read_line(&mut heard).await.expect("the end of the head");
                stream.read_line(&mut heard).await.expect("a line");
                assert!(heard.ends_with("\r\n\r\nHTTP/1.1 201 Created\r\n"), "{heard}");
            } else {
                stream.read_to_string(&mut heard).await.expect("the connection ends");
                assert!(heard.contains("connection: close"), "{heard}");
            }
        }
        wait_until("the body", async || *came.borrow() == number * LENGTH).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_102_processing_responses_reach_the_client() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (app, _requests) = scripted(("HTTP/1.1 102 Processing\r\n\r\n".repeat(30) + FINE).leak()).await;
    for east in ways(&federation, app).await {
        let heard = ask(&east, "GET /", "Connection: close\r\n\r\n").await;
        assert!(heard.matches("HTTP/1.1 102").count() == 30 && heard.ends_with("fine"), "{heard}");
    }
}
