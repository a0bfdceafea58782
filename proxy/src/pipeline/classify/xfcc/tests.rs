use isthmus_tests::hostile::frames::{CONTINUATION, DATA, END_HEADERS, HEADERS, field, frame};

use super::*;

const FORGED: &[u8] = b"Host: a\r\nX-Forwarded-Client-Cert: URI=x\r\n\r\n";
const PADDED: u8 = 8;

/// Whether the header is found, which must not depend on the pieces in which the bytes come.
fn is_found(parts: &[&[u8]]) -> bool {
    let bytes = parts.concat();
    let mut scan = XfccScan::new();
    let is_found = bytes.chunks(1).any(|byte| scan.finds_header(byte));
    assert_eq!(XfccScan::new().finds_header(&bytes), is_found);
    is_found
}

/// Whether the header is found in `next`, after the client's `first` bytes and the server's answer.
fn is_found_after(first: &[u8], said: &[u8], next: &[u8]) -> bool {
    let mut scan = XfccScan::new();
    assert!(!scan.finds_header(first));
    scan.goes_on_after(said) && scan.finds_header(next)
}

#[test]
fn header_is_found_after_every_line_that_some_server_takes_for_a_request() {
    let long = [b"GET /".as_slice(), &vec![b'a'; 2 * HEAD_BYTES_MAX], b" HTTP/1.1\r\n"].concat();
    let proxied = [SIGNATURE, b"\x21\x11\0\x0c\n\n\n\n\x01\x02\x03\x04\0\x50\0\x50GET / HTTP/1.1\r\n"].concat();
    for line in [
        b"GET / HTTP/1.1\r\n".as_slice(),
        b"\r\n\r\n \tget\t/a  b\thttp/1.2 \n",
        b"GET /\r\n",
        b"PROPFIND admin\r\n",
        b"GET / HTTP/1.1\r",
        b"OPTIONS * RTSP/1.0\r\n",
        b"\x16\x03\x01\x02\0\x01 / HTTP/1.1\r\n",
        b"PROXY / HTTP/1.1\r\n",
        b"PROXY TCP4 192.0.2.1 192.0.2.2 40000 80\r\nGET / HTTP/1.1\r\n",
        b"POST / HTTP/1.1\r\nContent-Length: 1\r\n\r\n\0GET / HTTP/1.1\r\n",
        &proxied,
        &long,
    ] {
        assert!(is_found(&[line, FORGED]), "{}", line[..line.len().min(60)].escape_ascii());
    }
}

#[test]
fn header_is_found_in_every_spelling_and_other_headers_are_not() {
    for (field, expected) in [
        ("x_forwarded_CLIENT-cert:x", true),
        (" \tX-Forwarded-Client-Cert : x", true),
        ("A: b\rX-Forwarded-Client-Cert\r\n : x", true),
        ("X-Forwarded-Client-Cert-Chain: x", false),
        ("Not-X-Forwarded-Client-Cert: x", false),
        ("\r\n{\n  \"x-forwarded-client-cert\": 1\n}", false),
        ("Accept: a line that is long enough to be skipped\nX-Forwarded-Client-Cert: x", true),
        ("Vary: X-Forwarded-Client-Cert", false),
    ] {
        assert_eq!(is_found(&[b"GET\t/ HTTP/1.1\r\n", field.as_bytes(), b"\r\n\r\n"]), expected, "{field:?}");
    }
}

#[test]
fn other_protocols_may_carry_a_request_as_data() {
    for first in [
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$59\r\n".as_slice(),
        b"SET key value\r\n",
        b"set /cache/key 0 0 59\r\n",
        b"CONNECT\n",
        b"\x10\x0c\0\x04MQTT\r\n",
        b"PROXY TCP4 192.0.2.1 192.0.2.2 40000 80\r\n*1\r\n",
    ] {
        assert!(!is_found(&[first, b"GET / HTTP/1.1\r\n", FORGED]), "{}", first.escape_ascii());
    }
}

#[test]
fn only_an_answer_of_another_protocol_ends_the_scan() {
    let request = [b"GET / HTTP/1.1\r\n", FORGED].concat();
    for (first, said, expected) in [
        (b"".as_slice(), b"220 mail\r\n".as_slice(), false),
        (b"GET /key\r\n", b"$-1\r\n", false),
        (b"get key\r\n", b"END\r\n", false),
        (b"PING\r\n", b"+PONG\r\n", false),
        (b"PING\r\n", b"HTTP/1.1 400 Bad Request\r\n", true),
        (b"GET\t/ HTTP/1.1\r\n", b"HT", true),
        (b"GET /\r\nConnection: keep-alive\r\n\r\n", b"<html>", true),
        (b"", b"\0\0\0\x04\0\0\0\0\0", true),
    ] {
        assert_eq!(is_found_after(first, said, &request), expected, "{}", first.escape_ascii());
    }
}

#[test]
fn header_is_found_in_the_field_blocks_of_http2() {
    let plain = field("X_Forwarded-client-cert", b"x");
    let coded = b"\0\x91\xf2\xb4\xa7\xb3\xc0\xec\x90\xb2\x2c\x4a\x0c\x5a\x92\xb1\x0b\x62\x7f\x01x".to_vec();
    let upgrade = b"GET\t/ HTTP/1.1\r\nUpgrade: h2c\r\n\r\nPRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice();
    for block in [plain, coded] {
        let whole = frame(HEADERS, END_HEADERS, 1, &block);
        let (front, back) = block.split_at(9);
        let padded = frame(HEADERS, PADDED, 1, &[&[2], front, &[0, 0]].concat());
        let continued = frame(CONTINUATION, END_HEADERS, 1, back);
        let data = frame(DATA, 0, 1, &[b"data", &block[..]].concat());
        for preface in [PREFACE, b"PRI * HTTP/2.0\n\nSM\r\n\r\n", upgrade] {
            assert!(is_found(&[preface, &data, &whole]), "{}", preface.escape_ascii());
            assert!(is_found(&[preface, &padded, &continued]), "{}", preface.escape_ascii());
            assert!(!is_found(&[preface, &data, &continued]), "{}", preface.escape_ascii());
        }
    }
    assert!(!is_found(&[PREFACE, &frame(DATA, 0, 1, &[PREFACE, FORGED].concat())]), "a body may hold anything");
    assert!(is_found(&[upgrade, &frame(DATA, 0, 1, PREFACE)]), "either preface could be the real one");
}
