//! Authenticates a sidecar as a workload, and decides how long the authentication stays valid. Pure.
//!
//! A sidecar presents a token once, and from then on its certificate, even an expired one. This works without
//! Kubernetes, and a machine that was switched off returns without an operator. Each kind of proof is a variant of
//! `SidecarCredential`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_config::Users;
use isthmus_identity::{FormerIdentity, Verified, sha256};
use isthmus_model::name::ClusterName;
use isthmus_model::name::spiffe::{Principal, SpiffeId, WorkloadName};
use isthmus_model::registry::Registry;
use isthmus_model::registry::token::TokenId;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::Site;
use isthmus_wire::control::Hello;
use tonic::Status;

/// How long after its expiry a certificate can still be renewed. Revocations are kept for longer
/// ([`WITHDRAWN_KEPT`](isthmus_model::registry::voucher::WITHDRAWN_KEPT)).
const EXPIRED_CERTIFICATE_GRACE: Duration = Duration::from_secs(90 * 24 * 3600);
const RENEWED_OVER_SOCKET: &str =
    "this certificate was issued over the control socket, without a token: renew it there";

/// The credential that a connection carries.
pub(super) enum PresentedCredential {
    /// No credential: the hello must carry a token.
    Nothing,
    /// A valid certificate.
    Certificate(Verified),
    /// A certificate that has expired, or whose root was replaced.
    Former(Arc<FormerIdentity>),
    /// The user ID of a client of the control socket.
    User(u32),
}

/// The proof of a stream's identity.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SidecarCredential {
    /// The secret of this token, or an expired or superseded certificate that was issued for the token.
    Token(TokenId),
    /// A certificate that was issued for the token `voucher` and expires at `not_after`.
    Certificate { voucher: TokenId, not_after: SystemTime },
    /// A service account that the Kubernetes API confirmed. The sidecar presents a token at every attach, and a deleted
    /// pod has no connection.
    ServiceAccount,
    /// A service account's certificate that expires at `not_after`, presented while the Kubernetes API does not answer.
    /// The sidecar gets no new certificate until the API answers.
    Unconfirmed { not_after: SystemTime },
    /// A user that the operator mapped to the workload. The mapping holds only on this machine, so the certificate
    /// cannot be renewed elsewhere.
    User,
}

/// Returns the workload that a stream belongs to, and the proof.
pub(super) fn authenticate(
    hello: &Hello,
    presented: PresentedCredential,
    site: &Site,
    users: &Users,
    registry: &Registry,
    now: SystemTime,
) -> Result<(WorkloadName, SidecarCredential), Status> {
    match presented {
        PresentedCredential::User(_) if !hello.token_id.is_empty() => {
            Err(Status::invalid_argument("the control socket authenticates by Unix user: omit the token"))
        }
        PresentedCredential::User(uid) => {
            let workload = users.get(&uid).cloned().ok_or_else(|| {
                Status::permission_denied(format!(
                    "user {uid} is not mapped to a workload: see `control_socket.workloads`"
                ))
            })?;
            Ok((workload, SidecarCredential::User))
        }
        _ if !hello.token_id.is_empty() => by_token(hello, site, registry, now),
        PresentedCredential::Certificate(presented) => by_certificate(&presented, site, registry, now),
        PresentedCredential::Former(former) => by_former(&former, site, registry, now),
        PresentedCredential::Nothing => {
            Err(Status::unauthenticated("a workload token or a client certificate is required"))
        }
    }
}

fn by_token(
    hello: &Hello,
    site: &Site,
    registry: &Registry,
    now: SystemTime,
) -> Result<(WorkloadName, SidecarCredential), Status> {
    let id: TokenId = hello.token_id.parse().map_err(Status::invalid_argument)?;
    let hash = sha256(&hello.token_secret);
    let vouched = registry.token(&id).and_then(|token| token.check_workload(&hash, &site.cluster, now.into()).cloned());
    let workload = vouched.map_err(|refusal| Status::unauthenticated(refusal.to_string()))?;
    Ok((workload, SidecarCredential::Token(id)))
}

/// Accepts the sidecar of a pod that restarted while the Kubernetes API does not answer.
pub(super) fn accept_unconfirmed(
    presented: &Verified,
    site: &Site,
) -> Result<(WorkloadName, SidecarCredential), Status> {
    if presented.voucher().is_some() {
        return Err(Status::permission_denied(
            "the certificate was issued for a workload token, not a service account",
        ));
    }
    Ok((own_workload(presented, site)?, SidecarCredential::Unconfirmed { not_after: presented.not_after() }))
}

fn own_workload(presented: &Verified, site: &Site) -> Result<WorkloadName, Status> {
    let SpiffeId { trust_domain, principal } = presented.id().clone();
    match principal {
        Principal::Workload(workload) if trust_domain == site.trust_domain() => Ok(workload),
        _ => Err(Status::permission_denied(format!("{} is not a workload of this cluster", presented.id()))),
    }
}

fn by_certificate(
    presented: &Verified,
    site: &Site,
    registry: &Registry,
    now: SystemTime,
) -> Result<(WorkloadName, SidecarCredential), Status> {
    let workload = own_workload(presented, site)?;
    let Some(voucher) = presented.voucher().cloned() else {
        return Err(Status::permission_denied(RENEWED_OVER_SOCKET));
    };
    // The verifier tolerates clock skew, so the certificate may have just expired. Treat it as `by_former` does.
    let credential = match presented.not_after() {
        not_after if not_after > now => SidecarCredential::Certificate { voucher, not_after },
        _ => SidecarCredential::Token(voucher),
    };
    credential.check_still_valid(&site.cluster, registry, now)?;
    Ok((workload, credential))
}

/// Accepts a sidecar that was switched off until its certificate expired or its root was replaced. This cluster must
/// have signed the certificate, and its token must not be revoked; the token may have expired.
fn by_former(
    former: &FormerIdentity,
    site: &Site,
    registry: &Registry,
    now: SystemTime,
) -> Result<(WorkloadName, SidecarCredential), Status> {
    let (Some(workload), true) = (former.id().as_workload(), former.id().trust_domain == site.trust_domain()) else {
        return Err(Status::permission_denied(format!("{} is not a workload of this cluster", former.id())));
    };
    let again = "create a new token with isthmus token create --workload";
    if !registry.has_signed_for(&site.cluster, former.issuer()) {
        let reason = format!("the certificate was not signed by a known gateway of this cluster: {again} {workload}");
        return Err(Status::unauthenticated(reason));
    }
    if registry.forgets_withdrawn_before(&site.cluster).is_some_and(|at| UnixMillis::from(former.not_before()) < at) {
        let reason =
            format!("the list of revoked tokens no longer reaches back to the certificate: {again} {workload}");
        return Err(Status::unauthenticated(reason));
    }
    if now.duration_since(former.not_after()).is_ok_and(|ago| ago > EXPIRED_CERTIFICATE_GRACE) {
        let days = EXPIRED_CERTIFICATE_GRACE.as_secs() / (24 * 3600);
        let reason = format!("the certificate expired more than {days} days ago: {again} {workload}");
        return Err(Status::unauthenticated(reason));
    }
    let voucher = former.voucher().cloned().ok_or_else(|| Status::permission_denied(RENEWED_OVER_SOCKET))?;
    let credential = SidecarCredential::Token(voucher);
    credential.check_still_valid(&site.cluster, registry, now)?;
    Ok((workload.clone(), credential))
}

impl SidecarCredential {
    /// Returns the token to record in certificates that are issued on this proof.
    pub(super) fn voucher(&self) -> Option<&TokenId> {
        match self {
            Self::Token(voucher) | Self::Certificate { voucher, .. } => Some(voucher),
            Self::ServiceAccount | Self::Unconfirmed { .. } | Self::User => None,
        }
    }

    /// Checks that the stream may continue and get more certificates. A token's expiry prevents only first contacts;
    /// its revocation also ends streams and renewals.
    pub(super) fn check_still_valid(
        &self,
        cluster: &ClusterName,
        registry: &Registry,
        now: SystemTime,
    ) -> Result<(), Status> {
        if let Some(voucher) = self.voucher()
            && registry.is_withdrawn(cluster, voucher)
        {
            return Err(Status::unauthenticated(format!("the workload token {voucher} was revoked")));
        }
        match self {
            Self::Certificate { not_after, .. } | Self::Unconfirmed { not_after } if *not_after <= now => {
                Err(Status::unauthenticated("the certificate that the stream was attached with has expired"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use isthmus_identity::{
        ClusterAuthority, INTERMEDIATE_LIFETIME, PeerUsage, PrivateKey, RootAuthority, TrustBundle,
    };
    use isthmus_model::fixture;
    use isthmus_model::name::FederationDomain;
    use isthmus_model::registry::command::{Command, RegistryEntry};
    use isthmus_model::registry::node::Introduction;
    use isthmus_model::registry::token::Grant;
    use tonic::Code;

    use super::*;

    const SECRET: &[u8] = &[7; 32];
    const HOUR: Duration = Duration::from_secs(3600);

    fn site() -> Site {
        let valid = "valid";
        Site {
            federation: "acme.mesh".parse().expect(valid),
            cluster: "us-east".parse().expect(valid),
            locality: "us-east-1/a".parse().expect(valid),
        }
    }

    fn workload() -> WorkloadName {
        "shop/reviews".parse().expect("valid")
    }

    fn token_id() -> TokenId {
        TokenId::from_random([1; 8])
    }

    /// Returns a registry with a token for the workload.
    fn registry(now: SystemTime) -> Registry {
        founded_by(fixture::introduction("us-east", "gw-1", "us-east-1/a", 1), now)
    }

    fn founded_by(founder: Introduction, now: SystemTime) -> Registry {
        let mut registry = Registry::default();
        apply(&mut registry, fixture::found(site().federation, founder), now);
        let cluster = site().cluster;
        let mint = Command::MintToken {
            id: token_id(),
            secret_hash: sha256(SECRET),
            grant: Grant::Workload { cluster, workload: workload() },
            expires_at: (now + HOUR).into(),
            gateway: "gw-1".parse().expect("valid"),
            root: fixture::root(fixture::ROOT, []).key,
        };
        apply(&mut registry, mint, now);
        registry
    }

    fn apply(registry: &mut Registry, command: Command, now: SystemTime) {
        let entry = RegistryEntry::new(site().cluster, now.into(), command);
        registry.apply(&entry).expect("taken");
    }

    fn revoked(mut registry: Registry, now: SystemTime) -> Registry {
        apply(&mut registry, Command::RevokeToken { id: token_id() }, now);
        registry
    }

    /// Returns a verified certificate of a workload of `cluster`, issued for the token `voucher`.
    fn certificate(cluster: &str, voucher: Option<&TokenId>, now: SystemTime) -> PresentedCredential {
        let domain: FederationDomain = site().federation;
        let cluster: ClusterName = cluster.parse().expect("valid");
        let trust_domain = domain.trust_domain(&cluster);
        let root = RootAuthority::create(&domain, now).expect("a root");
        let key = PrivateKey::generate().expect("a key");
        let leaf = PrivateKey::generate().expect("a key");
        let csr = key.csr().expect("a request");
        let signed = root.sign_cluster(&csr, &trust_domain, INTERMEDIATE_LIFETIME, now).expect("signed");
        let authority = ClusterAuthority::new(key, signed).expect("matches");
        let id = SpiffeId::workload(trust_domain, workload());
        let chain = authority.sign(&leaf.csr().expect("a request"), &id, voucher, HOUR, now).expect("signed");
        let bundle = TrustBundle::new(domain, vec![root.certificate().to_vec()]).expect("a root");
        let chain: Vec<_> = chain.into_iter().map(Into::into).collect();
        PresentedCredential::Certificate(bundle.verify(&chain, PeerUsage::Client, now).expect("good"))
    }

    fn hello(token: Option<&[u8]>) -> Hello {
        let token_id = token.map(|_| token_id().to_string()).unwrap_or_default();
        let token_secret = token.unwrap_or_default().to_vec();
        Hello { token_id, token_secret, workload_address: "127.0.0.9".to_owned(), ..Hello::default() }
    }

    #[test]
    fn valid_credentials_authenticate_their_workload_and_invalid_ones_fail() {
        let now = SystemTime::now();
        let good = registry(now);
        let revoked = revoked(registry(now), now);
        let users = Users::from([(1000, workload())]);
        let by_certificate = || certificate("us-east", Some(&token_id()), now);
        let unknown = TokenId::from_random([2; 8]);
        let right = hello(Some(SECRET));
        let wrong = hello(Some(&[8; 32]));
        let cases = [
            ("the token", &right, PresentedCredential::Nothing, &good, None),
            ("a wrong secret", &wrong, PresentedCredential::Nothing, &good, Some(Code::Unauthenticated)),
            ("a revoked token", &right, PresentedCredential::Nothing, &revoked, Some(Code::Unauthenticated)),
            ("nothing", &hello(None), PresentedCredential::Nothing, &good, Some(Code::Unauthenticated)),
            ("the certificate", &hello(None), by_certificate(), &good, None),
            ("a certificate by a revoked token", &hello(None), by_certificate(), &revoked, Some(Code::Unauthenticated)),
            // A token's record may be gone once it has expired.
            ("one by an old token", &hello(None), certificate("us-east", Some(&unknown), now), &good, None),
            (
                "one that no token got",
                &hello(None),
                certificate("us-east", None, now),
                &good,
                Some(Code::PermissionDenied),
            ),
            (
                "another cluster's",
                &hello(None),
                certificate("us-west", Some(&token_id()), now),
                &good,
                Some(Code::PermissionDenied),
            ),
            ("the user", &hello(None), PresentedCredential::User(1000), &revoked, None),
            ("another user", &hello(None), PresentedCredential::User(0), &good, Some(Code::PermissionDenied)),
            ("another user with a token", &right, PresentedCredential::User(0), &good, Some(Code::InvalidArgument)),
        ];
        for (case, hello, presented, registry, refused) in cases {
            let result = authenticate(hello, presented, &site(), &users, registry, now);
            match (result, refused) {
                (Ok((found, _)), None) => assert_eq!(found, workload(), "{case}"),
                (Err(status), Some(code)) => assert_eq!(status.code(), code, "{case}: {status}"),
                (result, _) => panic!("{case}: {result:?}"),
            }
        }
    }

    #[test]
    fn an_expired_certificate_is_renewed_until_its_token_is_revoked() {
        let now = SystemTime::now();
        let domain = site().trust_domain();
        let root = RootAuthority::create(&domain.federation, now).expect("a root");
        let key = PrivateKey::generate().expect("a key");
        let leaf = PrivateKey::generate().expect("a key");
        let signed = root.sign_cluster(&key.csr().expect("a request"), &domain, INTERMEDIATE_LIFETIME, now);
        let authority = ClusterAuthority::new(key, signed.expect("signed")).expect("matches");
        let id = SpiffeId::workload(domain, workload());
        let chain = authority.sign(&leaf.csr().expect("a request"), &id, Some(&token_id()), HOUR, now).expect("signed");
        let chain: Vec<_> = chain.into_iter().map(Into::into).collect();
        let presented = Arc::new(FormerIdentity::read(&chain).expect("a workload's"));
        let attach = |registry: &Registry, at| {
            authenticate(
                &hello(None),
                PresentedCredential::Former(presented.clone()),
                &site(),
                &Users::new(),
                registry,
                at,
            )
            .map_err(|status| status.message().to_owned())
        };
        let stranger = attach(&registry(now), now).expect_err("nobody knows who signed");
        assert!(stranger.contains("isthmus token create --workload shop/reviews"), "{stranger}");

        let mut founder = fixture::introduction("us-east", "gw-1", "us-east-1/a", 1);
        founder.requests.authority_key = authority.key_digest();
        let known = founded_by(founder, now);
        let month = 30 * 24 * HOUR;
        let (found, credential) = attach(&known, now + month).expect("known");
        assert_eq!((found, credential), (workload(), SidecarCredential::Token(token_id())));
        assert!(attach(&known, now + 4 * month).expect_err("too old").contains("more than 90 days ago"));
        assert!(attach(&revoked(known, now), now).expect_err("revoked").contains("was revoked"));
    }

    #[test]
    fn credential_is_invalid_after_token_revocation_or_certificate_expiry() {
        let now = SystemTime::now();
        let good = registry(now);
        let revoked = revoked(registry(now), now);
        let token = SidecarCredential::Token(token_id());
        let certificate = SidecarCredential::Certificate { voucher: token_id(), not_after: now + HOUR };
        for credential in [&token, &certificate] {
            assert_eq!(credential.voucher(), Some(&token_id()), "whoever renews is known by the same token");
            credential.check_still_valid(&site().cluster, &good, now).expect("holds");
            let status = credential.check_still_valid(&site().cluster, &revoked, now).expect_err("revoked");
            assert!(status.message().contains("0101010101010101 was revoked"), "{status}");
        }
        token
            .check_still_valid(&site().cluster, &good, now + 2 * HOUR)
            .expect("a token's expiry does not end a stream");
        certificate.check_still_valid(&site().cluster, &good, now + HOUR).expect_err("expired");
        SidecarCredential::User.check_still_valid(&site().cluster, &revoked, now + 2 * HOUR).expect("holds");
        assert_eq!(SidecarCredential::User.voucher(), None);
    }
}
