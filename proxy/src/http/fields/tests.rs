//! Tests which header fields a proxy removes and adds.

use super::*;

#[test]
fn hop_by_hop_and_nominated_fields_are_stripped() {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("connection", "close, X-Secret, Host"),
        ("host", "a"),
        ("connection", "upgrade"),
        ("x-secret", "1"),
        ("upgrade", "websocket"),
        ("te", "trailers"),
        ("proxy-connection", "keep-alive"),
        ("expect", "100-continue"),
        ("x-kept", "1"),
    ] {
        headers.append(name, HeaderValue::from_static(value));
    }
    strip(&mut headers);
    let mut left: Vec<&str> = headers.keys().map(HeaderName::as_str).collect();
    left.sort_unstable();
    assert_eq!(left, ["host", "te", "x-kept"]);
}

#[test]
fn the_edge_replaces_untrusted_forwarding_fields() {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("x-forwarded-for", "10.0.0.1"),
        ("x-forwarded-for", "10.0.0.2"),
        ("x-real-ip", "10.0.0.1"),
        ("x_forwarded_for", "10.0.0.1"),
        ("x-forwarded-proto", "https"),
        ("x-forwarded-host", "bank.example"),
        ("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
        ("tracestate", "a=1"),
    ] {
        headers.append(name, HeaderValue::from_static(value));
    }
    set_forwarded_fields(&mut headers, [192, 0, 2, 7].into(), Scheme::Http, false);
    assert_eq!(headers.get_all(FORWARDED_FOR).iter().collect::<Vec<_>>(), ["192.0.2.7"]);
    assert_eq!(headers[FORWARDED_PROTO], "http");
    assert!(headers.contains_key(TRACE_PARENT) && headers.contains_key(TRACE_STATE) && headers.len() == 4);
    headers.append(TRACE_PARENT, HeaderValue::from_static("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00"));
    set_forwarded_fields(&mut headers, [192, 0, 2, 7].into(), Scheme::Http, false);
    assert!(!headers.contains_key(TRACE_PARENT) && !headers.contains_key(TRACE_STATE), "two are none");
}

#[test]
fn the_client_is_the_first_untrusted_hop_from_the_right() {
    let client = |hops: &[&str], trusted: &[&str]| {
        let hops = hops.iter().map(|hop| (FORWARDED_FOR, HeaderValue::from_str(hop).expect("valid")));
        let mut headers = HeaderMap::new();
        for (name, value) in hops {
            headers.append(name, value);
        }
        let is_trusted = |address: IpAddr| trusted.contains(&address.to_string().as_str());
        client_address(&headers, [10, 0, 0, 9].into(), is_trusted).to_string()
    };
    assert_eq!(client(&["192.0.2.1"], &[]), "10.0.0.9", "nobody is believed");
    assert_eq!(client(&["192.0.2.1, 192.0.2.2"], &["10.0.0.9"]), "192.0.2.2");
    assert_eq!(client(&["192.0.2.1", "192.0.2.2,10.0.0.8"], &["10.0.0.9", "10.0.0.8"]), "192.0.2.2");
    assert_eq!(client(&["unknown"], &["10.0.0.9"]), "10.0.0.9");
}

#[test]
fn forwarding_fields_of_a_trusted_proxy_are_kept() {
    let forwarding = [(FORWARDED_FOR, "203.0.113.9"), (FORWARDED_PROTO, "https"), (FORWARDED_HOST, "shop.example")];
    let mut headers: HeaderMap =
        forwarding.map(|(name, value)| (name, HeaderValue::from_static(value))).into_iter().collect();
    set_forwarded_fields(&mut headers, [192, 0, 2, 7].into(), Scheme::Http, true);
    set_called(&mut headers, "inside.example", 80);
    assert_eq!(headers.get_all(FORWARDED_FOR).iter().collect::<Vec<_>>(), ["203.0.113.9", "192.0.2.7"]);
    assert!(headers[FORWARDED_PROTO] == "https" && headers[FORWARDED_HOST] == "shop.example");
}

#[test]
fn peer_fields_round_trip_and_duplicates_are_refused() {
    let fields = PeerFields {
        authority: Some(HeaderValue::from_static("www.example.com")),
        method: Some(Method::POST),
        scheme: Some(uri::Scheme::HTTPS),
        is_tls: true,
        is_inspected: false,
        is_http2: Some(true),
        is_private: true,
        is_counted: true,
        rank: Some(RequestRank { criticality: Criticality::Failover, was_refused: true }),
        client: Some([10, 0, 0, 1].into()),
        ingress: Some(HeaderValue::from_static("shop/public")),
        certificate: Some(HeaderValue::from_static("Hash=00")),
        peer: Some(HeaderValue::from_static("a/b/c")),
    };
    let mut headers = HeaderMap::new();
    fields.clone().write(&mut headers);
    assert_eq!(PeerFields::take(&mut headers), Ok(fields));
    assert!(headers.is_empty());
    assert_eq!(PeerFields::take(&mut headers), Ok(PeerFields::default()));
    for authorities in [&["a.b", "a.b"][..], &["a b"], &["me@a.b"]] {
        for authority in authorities {
            headers.append(AUTHORITY, HeaderValue::from_static(authority));
        }
        assert!(PeerFields::take(&mut headers).is_err(), "{authorities:?}");
    }
}

#[test]
fn traceparent_is_validated() {
    let parent = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    for (text, valid) in [
        (format!("00-{parent}"), true),
        (format!("01-{parent}-more"), true),
        (format!("00-{parent}-more"), false),
        (format!("ff-{parent}"), false),
        (format!("00-{}", parent.to_uppercase()), false),
        (format!("00-{}", parent.replace("b7ad6b7169203331", "0000000000000000")), false),
        ("00-1-2-3".to_owned(), false),
        (String::new(), false),
    ] {
        assert_eq!(is_trace_parent(text.as_bytes()), valid, "{text}");
    }
}

#[test]
fn identity_claims_are_stripped_and_outcomes_round_trip() {
    let mut headers = HeaderMap::new();
    headers.append(CLIENT_CERTIFICATE, HeaderValue::from_static("URI=spiffe://forged"));
    headers.append(CLIENT_CERTIFICATE, HeaderValue::from_static("URI=spiffe://forged-too"));
    headers.append("x_forwarded_client_cert", HeaderValue::from_static("URI=spiffe://forged-for-cgi"));
    headers.append("x-isthmus-anything", HeaderValue::from_static("1"));
    headers.append("x_isthmus-anything", HeaderValue::from_static("1"));
    headers.append(FORWARDED, HeaderValue::from_static("for=1.2.3.4"));
    set_delivery_status(&mut headers, DeliveryStatus::NotSent, "why");
    strip(&mut headers);
    assert!(headers.is_empty(), "{headers:?}");
    for outcome in DeliveryStatus::ALL {
        set_delivery_status(&mut headers, outcome, "why");
        assert_eq!(take_delivery_status(&mut headers), Some((outcome, "why".to_owned())));
        assert!(headers.is_empty());
    }
}
