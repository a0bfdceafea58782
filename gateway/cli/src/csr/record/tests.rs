//! The rules of unattended signing, against gateways that may answer anything.

use std::time::Duration;

use isthmus_identity::{GatewayKeys, INTERMEDIATE_LIFETIME, PrivateKey};
use isthmus_model::registry::node::Requests;

use super::*;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn root() -> RootAuthority {
    RootAuthority::create(&"acme.mesh".parse().expect("valid"), SystemTime::now()).expect("made")
}

fn on_day(day: u32) -> SystemTime {
    SystemTime::now() + day * DAY
}

/// A gateway with the certificates that a root signed on some day.
struct Member {
    id: SpiffeId,
    key: PrivateKey,
    requests: Requests,
    signed: Signed,
}

impl Member {
    fn certified(root: &RootAuthority, cluster: &str, day: u32) -> Self {
        let cluster: ClusterName = cluster.parse().expect("valid");
        let gateway: Label = "gw-1".parse().expect("valid");
        let id = SpiffeId::gateway(root.federation().trust_domain(&cluster), gateway.clone());
        let keys = GatewayKeys::generate().expect("made");
        let requests = keys.requests().expect("made");
        let certificates = root.certify(&requests, &id, INTERMEDIATE_LIFETIME, on_day(day)).expect("signed");
        let key = keys.into_credentials(&certificates).expect("its own").key().clone();
        let signed = Signed { cluster, gateway, authority_key: requests.authority_key, certificates };
        Self { id, key, requests, signed }
    }

    fn asking_for(&self, requests: Requests) -> CaRequest {
        CaRequest {
            node: 1,
            cluster: self.signed.cluster.clone(),
            gateway: self.signed.gateway.clone(),
            since: UnixMillis(0),
            waiting_ms: 0,
            certificates_end: Some(self.signed.certificates.not_after),
            requests,
        }
    }

    fn renewal_signed_by(&self, key: &PrivateKey) -> CaRequest {
        self.asking_for(GatewayKeys::generate().and_then(|keys| keys.renewal_requests(&self.id, key)).expect("made"))
    }

    fn renewal(&self) -> CaRequest {
        self.renewal_signed_by(&self.key)
    }
}

fn record_of<'a>(root: &'a RootAuthority, members: &[&Member]) -> RenewalRecord<'a> {
    let mut record = RenewalRecord::new(root);
    members.iter().for_each(|member| record.insert(member.signed.clone()));
    record
}

#[test]
fn renewal_is_signed_between_half_of_the_lifetime_and_its_end() {
    let root = root();
    let east = Member::certified(&root, "us-east", 0);
    let record = record_of(&root, &[&east]);
    let decide = |day| record.decide(&east.renewal(), on_day(day));

    assert!(matches!(decide(44), Err(HoldReason::NotDue(_))));
    assert!(matches!(decide(46), Ok(RenewalAction::Sign(_))));
    assert!(matches!(decide(89), Ok(RenewalAction::Sign(_))));
    assert!(matches!(decide(91), Err(HoldReason::Lapsed(_))));
}

#[test]
fn every_other_request_waits_for_a_person() {
    let root = root();
    let [east, west, unknown] = ["us-east", "us-west", "eu"].map(|name| Member::certified(&root, name, 0));
    let record = record_of(&root, &[&east, &west]);
    let decide = |request| record.decide(&request, on_day(60));
    let plain = GatewayKeys::generate().and_then(|keys| keys.requests()).expect("made");

    assert_eq!(decide(CaRequest { certificates_end: None, ..east.renewal() }), Err(HoldReason::Join));
    assert_eq!(decide(unknown.renewal()), Err(HoldReason::NotOnRecord));
    assert_eq!(decide(east.asking_for(plain.clone())), Err(HoldReason::NotEndorsed));
    assert_eq!(decide(east.renewal_signed_by(&west.key)), Err(HoldReason::WrongKey));
    assert_eq!(decide(east.asking_for(west.renewal().requests)), Err(HoldReason::WrongKey));

    // The intermediate's key is exchanged on the way, with its digest and without.
    let genuine = east.renewal().requests;
    let exchanged = Requests { authority: plain.authority, ..genuine };
    assert!(matches!(decide(east.asking_for(exchanged.clone())), Err(HoldReason::Malformed(_))));
    let exchanged = Requests { authority_key: plain.authority_key, ..exchanged };
    assert_eq!(decide(east.asking_for(exchanged)), Err(HoldReason::WrongKey));
}

#[test]
fn replaced_key_renews_nothing_although_its_certificate_is_valid() {
    let root = root();
    let old = Member::certified(&root, "us-east", 0);
    let new = Member::certified(&root, "us-east", 60);
    let mut record = record_of(&root, &[&old, &new]);

    // The gateways do not know of the new certificates, or deny them.
    assert!(record.prune(std::slice::from_ref(&old.signed), &[]).is_empty());
    assert_eq!(record.decide(&old.renewal(), on_day(61)), Err(HoldReason::WrongKey));
    assert!(record.check_adoption(&old.signed, on_day(61)).expect("valid").is_none());
    let repeated = old.asking_for(new.requests.clone());
    assert_eq!(record.decide(&repeated, on_day(61)), Ok(RenewalAction::Resend(new.signed)));
}

#[test]
fn gateway_that_left_or_was_certified_elsewhere_is_forgotten() {
    let root = root();
    let [stays, left, rejoined, joins] = ["a", "b", "c", "d"].map(|name| Member::certified(&root, name, 0));
    let mut record = record_of(&root, &[&stays, &left, &rejoined, &joins]);
    let members = [stays.signed.clone(), Member::certified(&root, "c", 1).signed];
    let waiting = [joins.asking_for(joins.requests.clone()), left.renewal()];

    assert_eq!(record.prune(&members, &waiting), ["b/gw-1", "c/gw-1"]);
    assert!(record.knows(&stays.signed) && record.knows(&joins.signed));
    record.prune(&[left.signed.clone(), rejoined.signed.clone()], &[]);
    for former in [left, rejoined] {
        assert_eq!(record.decide(&former.renewal(), on_day(60)), Err(HoldReason::NotOnRecord));
    }
}

#[test]
fn only_a_newer_certificate_of_this_root_for_that_name_is_adopted() {
    let [root, other_root] = [root(), root()];
    let east = Member::certified(&root, "us-east", 0);
    let record = record_of(&root, &[&east]);
    let check = |signed: &Signed| record.check_adoption(signed, on_day(2)).map(|adopted| adopted.is_some()).ok();

    assert_eq!(check(&east.signed), Some(false));
    assert_eq!(check(&Member::certified(&root, "us-east", 1).signed), Some(true));
    assert_eq!(check(&Member::certified(&root, "us-west", 0).signed), Some(true));
    assert_eq!(check(&Member::certified(&other_root, "us-west", 0).signed), None);
    assert_eq!(check(&Signed { cluster: "us-west".parse().expect("valid"), ..east.signed.clone() }), None);
}

#[test]
fn record_file_belongs_to_one_root_and_one_federation() {
    let dir = tempfile::tempdir().expect("a directory");
    let [root, next_root] = [root(), root()];
    let east = Member::certified(&root, "us-east", 0);
    let knows_east = |root| RecordFile::open(dir.path(), root).map(|file| file.map(|it| it.record.knows(&east.signed)));
    assert_eq!(knows_east(&root).expect("no error"), None);

    let mut file = RecordFile::open_or_create(dir.path(), &root).expect("created");
    file.record.insert(east.signed.clone());
    file.save().expect("saved");
    drop(file);
    assert_eq!(knows_east(&root).expect("opened"), Some(true));
    assert_eq!(knows_east(&next_root).expect("opened"), Some(false));

    root.save(dir.path()).expect("saved");
    let elsewhere = RootAuthority::load(dir.path(), "other.mesh".parse().expect("valid")).expect("loaded");
    assert!(knows_east(&elsewhere).is_err_and(|error| error.to_string().contains("the record of acme.mesh")));
    std::fs::write(dir.path().join(RECORD_FILE), "{").expect("written");
    assert!(knows_east(&root).is_err(), "a damaged record is not taken for an empty one");
}
