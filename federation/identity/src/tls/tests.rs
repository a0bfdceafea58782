//! Complete handshakes in memory, with both sides configured as in a federation.

use std::io;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, NamedGroup, ServerConnection};

use super::*;
use crate::error::VerifyError;
use crate::fixture::{HOUR, TestFederation, federation_domain, id};
use isthmus_model::value::digest::Digest;

const EAST: &str = "spiffe://us-east.acme.mesh/ns/shop/sa/reviews";
const WEST: &str = "spiffe://us-west.acme.mesh/gateway/gw-1";
const H2: &[&[u8]] = &[b"h2"];

/// The first error on each side of a failed handshake.
#[derive(Debug)]
struct Failed {
    client: Option<rustls::Error>,
    server: Option<rustls::Error>,
}

fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
) -> Result<(ClientConnection, ServerConnection), Box<Failed>> {
    handshake_with("gateway.us-east.acme.mesh", client, server)
}

fn handshake_with(
    name: &str,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
) -> Result<(ClientConnection, ServerConnection), Box<Failed>> {
    let name = ServerName::try_from(name.to_owned()).expect("valid");
    let mut client = ClientConnection::new(client, name).expect("configured");
    let mut server = ServerConnection::new(server).expect("configured");
    let mut failed = Failed { client: None, server: None };
    while client.wants_write() || server.wants_write() {
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).expect("memory");
        server.read_tls(&mut bytes.as_slice()).expect("memory");
        if let Err(error) = server.process_new_packets() {
            failed.server.get_or_insert(error);
        }
        let mut bytes = Vec::new();
        server.write_tls(&mut bytes).expect("memory");
        client.read_tls(&mut bytes.as_slice()).expect("memory");
        if let Err(error) = client.process_new_packets() {
            failed.client.get_or_insert(error);
        }
    }
    if failed.client.is_some() || failed.server.is_some() {
        return Err(Box::new(failed));
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok((client, server))
}

fn anyone() -> Expected {
    Arc::new(|_| true)
}

fn only(identity: &str) -> Expected {
    let identity = id(identity);
    Arc::new(move |peer| *peer == identity)
}

fn verdict(error: Option<&rustls::Error>) -> VerifyError {
    let error = error.expect("this side should have failed");
    VerifyError::find_in(error).unwrap_or_else(|| panic!("no verdict in {error:?}")).clone()
}

#[test]
fn mutual_tls_handshake_authenticates_both_members() {
    let federation = TestFederation::found();
    let east = federation.live(EAST);
    let west = federation.live(WEST);
    let server = east.server_config(ClientAuth::Required, H2);
    let client = west.client_config(only(EAST), H2);
    let (client, server) = handshake(client, server).expect("genuine");

    assert_eq!(west.peer(&client).expect("verified").id(), &id(EAST));
    assert_eq!(east.peer(&server).expect("verified").id(), &id(WEST));
    assert_eq!(client.alpn_protocol(), Some(&b"h2"[..]));
    assert_eq!(client.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
    let group = client.negotiated_key_exchange_group().expect("negotiated").name();
    assert_eq!(group, NamedGroup::X25519MLKEM768);
}

#[test]
fn a_peer_of_another_root_is_refused_by_either_side() {
    let ours = TestFederation::found();
    let theirs = TestFederation::found();
    let east = ours.live(EAST);
    let stranger = theirs.live(WEST);
    let unknown = VerifyError::UnknownRoot(federation_domain());

    let failed = handshake(stranger.client_config(anyone(), H2), east.server_config(ClientAuth::Required, H2));
    assert_eq!(verdict(failed.expect_err("refused").client.as_ref()), unknown);

    // A client that trusts the server must still present credentials that the server trusts.
    stranger.set_trust(ours.bundle());
    for client_auth in [ClientAuth::Required, ClientAuth::Optional] {
        let failed = handshake(stranger.client_config(anyone(), H2), east.server_config(client_auth, H2));
        assert_eq!(verdict(failed.expect_err("refused").server.as_ref()), unknown);
    }
}

#[test]
fn server_with_an_unexpected_identity_is_rejected() {
    let federation = TestFederation::found();
    let east = federation.live(EAST);
    let west = federation.live(WEST);
    let client = west.client_config(only("spiffe://us-east.acme.mesh/ns/shop/sa/ratings"), H2);
    let failed = handshake(client, east.server_config(ClientAuth::Required, H2)).expect_err("refused");
    assert_eq!(verdict(failed.client.as_ref()), VerifyError::Unexpected(id(EAST)));
}

#[test]
fn a_client_without_a_certificate_passes_only_where_that_is_allowed() {
    let federation = TestFederation::found();
    let east = federation.live(EAST);
    let newcomer = LiveIdentity::new();
    newcomer.set_trust(federation.bundle());
    let client = newcomer.client_config(only(EAST), H2);

    let failed = handshake(client.clone(), east.server_config(ClientAuth::Required, H2)).expect_err("refused");
    assert_eq!(failed.server, Some(rustls::Error::NoCertificatesPresented));
    for client_auth in [ClientAuth::Optional, ClientAuth::None] {
        let (_, server) = handshake(client.clone(), east.server_config(client_auth, H2)).expect("allowed");
        assert!(east.peer(&server).is_none());
    }
}

#[test]
fn an_invalid_client_certificate_passes_only_where_former_identities_are_allowed() {
    let federation = TestFederation::found();
    let later = TestFederation::found();
    let former = federation.live(EAST);
    let gateway = later.live(WEST);
    // The client trusts the server, so that only the server can refuse.
    former.set_trust(later.bundle());
    let refused = handshake(former.client_config(anyone(), H2), gateway.server_config(ClientAuth::Optional, H2));
    let refused = refused.expect_err("of a root that is not trusted");
    assert!(matches!(verdict(refused.server.as_ref()), VerifyError::UnknownRoot(_)));
    let taken = handshake(former.client_config(anyone(), H2), gateway.server_config(ClientAuth::AllowFormer, H2));
    let (_, server) = taken.expect("a handshake");
    assert!(gateway.peer(&server).is_none(), "it is not authenticated");
    assert_eq!(LiveIdentity::former(&server).map(|former| former.id().clone()), Some(id(EAST)));
    // Only workloads may use a former identity.
    let stranger = federation.live(WEST);
    stranger.set_trust(later.bundle());
    handshake(stranger.client_config(anyone(), H2), gateway.server_config(ClientAuth::AllowFormer, H2))
        .expect_err("refused");
}

#[test]
fn a_client_that_knows_only_the_previous_root_can_request_it() {
    let former = TestFederation::found();
    let present = TestFederation::found();
    let client = former.live(EAST);
    let gateway = present.live("spiffe://us-east.acme.mesh/gateway/gw-1");
    let (key, chain) = former.credentials(&id("spiffe://us-east.acme.mesh/gateway/gw-1"));
    let file = tempfile::NamedTempFile::new().expect("a file");
    let root = former.root.certificate().to_vec();
    let sections = [("PRIVATE KEY", key.pkcs8()), ("CERTIFICATE", &chain[0]), ("CERTIFICATE", &root)];
    crate::file::write_sections(file.path(), sections, crate::file::Secrecy::Owner).expect("written");
    gateway.load_former(file.path()).expect("credentials");
    let call = |name: &str| {
        let server = gateway.server_config(ClientAuth::AllowFormer, H2);
        handshake_with(name, client.client_config(anyone(), H2), server).map(drop)
    };
    call("gateway.us-east.acme.mesh").expect_err("the present root is unknown");
    call("former-gateway.us-east.acme.mesh").expect("the one that it knows");
    let pinned = pinned_client_config(former.root.digest(), federation_domain(), anyone(), None, H2);
    let server = gateway.server_config(ClientAuth::AllowFormer, H2);
    handshake_with("former-gateway.us-east.acme.mesh", pinned, server).expect("the one that it was told of");
}

#[test]
fn handshake_fails_without_credentials_or_roots() {
    let federation = TestFederation::found();
    let east = federation.live(EAST);
    let empty = LiveIdentity::new();
    assert_eq!((empty.id(), empty.lifetime(), empty.trust().is_none()), (None, None, true));

    let failed = handshake(empty.client_config(anyone(), H2), east.server_config(ClientAuth::Optional, H2));
    assert_eq!(verdict(failed.expect_err("refused").client.as_ref()), VerifyError::NoTrust);
    let failed = handshake(east.client_config(anyone(), H2), empty.server_config(ClientAuth::Optional, H2));
    assert!(failed.expect_err("refused").server.is_some());
}

#[test]
fn existing_tls_configs_pick_up_new_credentials_and_roots() {
    let old = TestFederation::found();
    let new = TestFederation::found();
    let east = old.live(EAST);
    let west = old.live(WEST);
    let server = east.server_config(ClientAuth::Required, H2);
    let client = west.client_config(anyone(), H2);
    let (before_client, before_server) = handshake(client.clone(), server.clone()).expect("genuine");

    // The server switches to another identity, which the next handshake presents.
    renew(&east, &old, "spiffe://us-east.acme.mesh/ns/shop/sa/ratings");
    let (after, _) = handshake(client.clone(), server.clone()).expect("genuine");
    assert_eq!(west.peer(&after).expect("verified").id().to_string(), "spiffe://us-east.acme.mesh/ns/shop/sa/ratings");

    // The server drops the old root. Certificates under it are refused, resumption cannot bypass that, and established
    // connections lose their peer identity.
    east.set_trust(new.bundle());
    assert!(handshake(client.clone(), server.clone()).is_err());
    assert!(east.peer(&before_server).is_none());
    assert_eq!(west.peer(&before_client).expect("west still trusts it").id(), &id(EAST));

    // Both move to the new root, and the original configurations still work.
    renew(&east, &new, EAST);
    renew(&west, &new, WEST);
    west.set_trust(new.bundle());
    let (client, server) = handshake(client, server).expect("genuine");
    assert!(west.peer(&client).is_some() && east.peer(&server).is_some());
}

#[test]
fn sessions_are_not_resumed() {
    let federation = TestFederation::found();
    let east = federation.live(EAST);
    let west = federation.live(WEST);
    let server = east.server_config(ClientAuth::Required, H2);
    let client = west.client_config(anyone(), H2);
    for _ in 0..2 {
        let (client, _) = handshake(client.clone(), server.clone()).expect("genuine");
        assert_eq!(client.handshake_kind(), Some(rustls::HandshakeKind::Full));
    }
}

#[test]
fn invalid_credentials_are_rejected_and_the_old_ones_kept() {
    let federation = TestFederation::found();
    let east = federation.live(EAST);
    let other = PrivateKey::generate().expect("generated");
    let reviews = id("spiffe://us-west.acme.mesh/ns/shop/sa/reviews");
    let (key, chain) = federation.credentials(&reviews);
    let refused = east.set_credentials(chain.clone(), other);
    assert!(matches!(refused, Err(IdentityError::KeyMismatch)), "{refused:?}");
    for chain in [vec![], chain[..1].to_vec(), vec![chain[0].clone(); 2], vec![chain[0].clone(), vec![1]]] {
        let refused = east.set_credentials(chain, key.clone());
        assert!(matches!(refused, Err(IdentityError::Certificate { .. })), "{refused:?}");
    }
    assert_eq!(east.id(), Some(id(EAST)));
    assert!(format!("{east:?}").contains(EAST));
}

// ---- First contact ----

#[test]
fn pinned_client_verifies_the_root_digest_and_server_identity() {
    let federation = TestFederation::found();
    let west = federation.live(WEST);
    let server = west.server_config(ClientAuth::Optional, H2);
    let pinned = |root, expected| pinned_client_config(root, federation_domain(), expected, None, H2);
    handshake(pinned(federation.root.digest(), only(WEST)), server.clone()).expect("the token's federation");

    let failed = handshake(pinned(Digest([7; 32]), anyone()), server.clone()).expect_err("refused");
    let refused = verdict(failed.client.as_ref());
    assert_eq!(refused, VerifyError::RootMismatch);
    assert!(refused.to_string().contains("root does not match the token"));

    let failed = handshake(pinned(federation.root.digest(), only(EAST)), server).expect_err("refused");
    assert_eq!(verdict(failed.client.as_ref()), VerifyError::Unexpected(id(WEST)));
}

#[test]
fn pinned_client_rejects_another_federation_under_the_same_root() {
    let federation = TestFederation::found();
    let server = federation.live(WEST).server_config(ClientAuth::Optional, H2);
    let elsewhere = "other.mesh".parse().expect("valid");
    let client = pinned_client_config(federation.root.digest(), elsewhere, anyone(), None, H2);
    let failed = handshake(client, server).expect_err("refused");
    assert!(matches!(verdict(failed.client.as_ref()), VerifyError::OtherFederation { .. }));
}

#[test]
fn only_a_root_can_be_pinned() {
    let federation = TestFederation::found();
    let west = federation.live(WEST);
    let certified = west.state().server.clone().expect("credentials");
    assert_eq!(certified.cert.len(), 2, "servers show their root");
    for presented in &certified.cert[..1] {
        let digest = crate::certificate_key_digest(presented).expect("a certificate");
        let client = pinned_client_config(digest, federation_domain(), anyone(), None, H2);
        let failed = handshake(client, west.server_config(ClientAuth::Optional, H2)).expect_err("refused");
        assert_eq!(verdict(failed.client.as_ref()), VerifyError::RootMismatch);
    }
}

#[test]
fn pinned_client_presents_its_certificate_if_it_has_one() {
    let federation = TestFederation::found();
    let east = federation.live(EAST);
    let west = federation.live(WEST);
    let client = pinned_client_config(federation.root.digest(), federation_domain(), only(WEST), Some(&east), H2);
    let (_, server) = handshake(client, west.server_config(ClientAuth::Required, H2)).expect("genuine");
    assert_eq!(west.peer(&server).expect("verified").id(), &id(EAST));
}

#[test]
fn verify_error_is_found_inside_wrapped_errors() {
    #[derive(Debug, thiserror::Error)]
    #[error("transport")]
    struct Transport(#[source] io::Error);

    let tls = rustls::Error::from(VerifyError::RootMismatch);
    let wrapped = Transport(io::Error::other(io::Error::new(io::ErrorKind::InvalidData, tls)));
    assert_eq!(VerifyError::find_in(&wrapped), Some(&VerifyError::RootMismatch));
    assert_eq!(VerifyError::find_in(&io::Error::other("refused")), None);
    assert_eq!(VerifyError::find_in(&rustls::Error::DecryptError), None);
}

fn renew(live: &LiveIdentity, federation: &TestFederation, identity: &str) {
    let (key, chain) = federation.credentials(&id(identity));
    live.set_credentials(chain, key).expect("credentials");
}

#[test]
fn exported_svid_has_the_current_certificate_and_its_private_key() {
    assert!(LiveIdentity::new().export_svid().is_none(), "nothing to export yet");
    let federation = TestFederation::found();
    let live = federation.live(EAST);
    let now = std::time::SystemTime::now();
    let exported = live.export_svid().expect("credentials");
    assert_eq!(exported.id(), &id(EAST));
    assert!(exported.is_same_as(&live.export_svid().expect("credentials")));
    assert!(!format!("{exported:?}").contains("key"));

    // The exported credentials work in another process.
    let key = PrivateKey::from_pkcs8(&exported.private_key()).expect("a key");
    let elsewhere = LiveIdentity::new();
    elsewhere.set_trust(federation.bundle());
    elsewhere.set_credentials(exported.chain().map(<[u8]>::to_vec).collect(), key).expect("they belong together");
    let server = live.server_config(ClientAuth::Required, H2);
    let client = elsewhere.client_config(only(EAST), H2);
    handshake(client, server).expect("genuine");

    // A renewed certificate for the same identity is a different SVID.
    let cluster = federation.cluster("us-east");
    let key = PrivateKey::generate().expect("generated");
    let chain = cluster.sign(&key.csr().expect("requested"), &id(EAST), None, HOUR, now).expect("signed");
    live.set_credentials(chain, key).expect("credentials");
    let renewed = live.export_svid().expect("credentials");
    assert!(!renewed.is_same_as(&exported) && renewed.private_key() != exported.private_key());
}
