use super::*;

fn identity() -> SpiffeId {
    "spiffe://us-east.acme.mesh/ns/shop/sa/reviews".parse().expect("valid")
}

fn attach(attached: &SidecarTracker) -> Registration {
    let connection = CallerState::default();
    connection.record_heard();
    attached.register(identity(), [10, 0, 0, 9].into(), None, Digest([7; 32]), connection).expect("registered")
}

#[test]
fn sidecar_over_the_per_workload_limit_is_refused() {
    let attached = SidecarTracker::default();
    let mut table: Vec<_> = (0..PER_WORKLOAD_MAX).map(|_| attach(&attached)).collect();
    assert!(
        attached.register(identity(), [10, 0, 0, 9].into(), None, Digest([8; 32]), CallerState::default()).is_none()
    );
    let other = "spiffe://us-east.acme.mesh/ns/shop/sa/details".parse().expect("valid");
    assert!(
        attached.register(other, [10, 0, 0, 9].into(), None, Digest([9; 32]), CallerState::default()).is_some(),
        "another workload has its own"
    );
    table.pop();
    table.push(attach(&attached));
    drop(table);
    assert!(attached.table.lock().by_identity.is_empty());
}

#[test]
fn sidecar_fails_root_requirement_until_it_acknowledges_or_detaches() {
    let attached = SidecarTracker::default();
    let registration = attach(&attached);
    let wanted = Requirement::Trust(vec![2]);
    assert_eq!(attached.count_noncompliant(&wanted), 1);
    registration.record_roots(Arc::from([vec![1]]));
    assert_eq!(attached.count_noncompliant(&wanted), 1);
    registration.record_roots(Arc::from([vec![1], vec![2]]));
    assert_eq!(attached.count_noncompliant(&wanted), 0);
    assert_eq!(attached.count_noncompliant(&Requirement::Trust(vec![3])), 1);
    drop(registration);
    assert_eq!(attached.count_noncompliant(&Requirement::Trust(vec![3])), 0);
}

#[test]
fn sidecar_must_renew_until_certified_by_the_required_issuer() {
    let attached = SidecarTracker::default();
    let mut early = attach(&attached);
    assert!(!early.has_to_renew());
    attached.ask_for(Some(Digest([2; 32])));
    let mut late = attach(&attached);
    early.record_certificate(Digest([1; 32]), SystemTime::now());
    assert!(early.has_to_renew() && late.has_to_renew());
    late.record_certificate(Digest([2; 32]), SystemTime::now());
    assert!(!late.has_to_renew());
    assert_eq!(attached.count_noncompliant(&Requirement::CertifiedBy(Digest([2; 32]))), 1);
    attached.ask_for(None);
    assert!(!early.has_to_renew());
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_is_behind_until_it_acknowledges_the_latest_view() {
    let attached = SidecarTracker::default();
    let registration = attach(&attached);
    let behind = || attached.list()[0].behind_for.map(|behind| behind.as_secs());
    registration.record_sent(1);
    tokio::time::advance(Duration::from_secs(2)).await;
    registration.record_sent(2);
    assert_eq!(behind(), Some(2));
    registration.record_acknowledged(1);
    assert_eq!(behind(), Some(0), "an older acknowledgement restarts the time");
    registration.record_acknowledged(2);
    assert_eq!(behind(), None);
}

#[tokio::test(start_paused = true)]
async fn sidecar_is_listed_as_unresponsive_when_its_observe_reports_stop() {
    let attached = SidecarTracker::default();
    let registration = attach(&attached);
    let silent = || attached.list()[0].silent_for.is_some();
    tokio::time::advance(SILENCE_MAX * 2).await;
    assert!(!silent() && attached.by_ticket(&[0; 32]).is_none(), "it has not reported yet");
    let (watched, _asked) = attached.by_ticket(&[7; 32]).expect("attached");
    watched.record_report(SystemTime::now().into(), Some("1.2.3".to_owned()));
    assert!(!silent() && attached.list()[0].software.as_deref() == Some("1.2.3"));
    tokio::time::advance(SILENCE_MAX * 2).await;
    assert!(silent());
    drop(registration);
    watched.wait_until_detached().await;
    let lost = attached.list();
    assert!(lost.len() == 1 && lost[0].silent_for > Some(SILENCE_MAX), "it has not closed its connection");
    let _back = attach(&attached);
    assert_eq!(attached.list().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn noncompliant_sidecar_is_detached_only_after_its_grace_period() {
    let attached = SidecarTracker::default();
    let patience = Duration::from_secs(30);
    let slow = attach(&attached);
    let fine = attach(&attached);
    fine.record_roots(Arc::from([vec![2]]));
    tokio::time::advance(patience).await;
    let late = attach(&attached);
    attached.detach_lacking(&Requirement::Trust(vec![2]), patience);
    let detached = [&slow, &fine, &late].map(|registration| registration.detach_token().is_cancelled());
    assert_eq!(detached, [true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn sidecar_that_leaves_without_an_end_of_file_is_not_lost() {
    let attached = SidecarTracker::default();
    drop(attach(&attached));
    assert_eq!(attached.list(), []);

    // A busy gateway ends the stream before it has sent an overdue ping.
    let registration = attach(&attached);
    let connection = registration.proof.clone();
    tokio::time::advance(SILENCE_MAX).await;
    drop(registration);
    connection.record_heard();
    tokio::time::advance(SILENCE_MAX).await;
    assert_eq!(attached.list(), []);
}
