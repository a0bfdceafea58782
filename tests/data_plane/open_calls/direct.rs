//! The caller's proxy ends its calls to an instance without a sidecar when the policies that it applies forbid them.

use super::*;

async fn caller_of_bare_instance(federation: &Federation) -> Outbound {
    let instance = endpoint("shop/legacy", streams().await, echo().await, None);
    let east = federation.outbound("us-east", reviews(vec![instance], vec![])).await;
    change(&east.view, |view| view.has_current_rules = true);
    east
}

#[tokio::test(start_paused = true)]
async fn a_new_deny_ends_every_kind_of_direct_call_after_the_grace_period() {
    let federation = found();
    let east = caller_of_bare_instance(&federation).await;
    let mut upload = send(east.address, "POST /upload", "transfer-encoding: chunked\r\n").await;
    upload.write_all(b"1\r\nx\r\n").await.expect("written");
    let mut waiting = [upload, send(east.address, "GET /upload", "").await];
    let mut calls = [
        tunnel(east.address).await,
        websocket(east.address).await,
        open(east.address, "GET /events", "").await,
        open(federation.ingress(&east), "GET /events", "").await,
    ];
    pass(2).await;

    say(&east.view, &Selector::All, &[(AuthzAction::Deny, vec![AuthzRule::default()])]);
    pass(WITHIN_GRACE).await;
    for call in calls.iter_mut().chain(&mut waiting) {
        assert!(is_open(call).await);
    }
    pass(PAST_GRACE - WITHIN_GRACE).await;
    assert_eq!(east.plane.metrics().forbidden_calls_ended.get(), 6);
    for call in &mut calls {
        assert!(timeout(HANG_GUARD, call.read_u8()).await.expect("an end").is_err());
    }
    for call in &mut waiting {
        assert_eq!(status(&read_head(call).await), "403");
    }
}

#[tokio::test(start_paused = true)]
async fn a_direct_call_outlasts_policies_that_do_not_bind_it_or_are_in_doubt() {
    let federation = found();
    let deny = || (AuthzAction::Deny, vec![AuthzRule::default()]);
    let cases: [(_, _, ViewChange); 4] = [
        ("an ALLOW", (AuthzAction::Allow, vec![]), |_| ()),
        ("a broken policy", (AuthzAction::Allow, vec![]), add_broken_policy),
        ("a saved catalog", deny(), |view| view.has_current_rules = false),
        ("no export", deny(), |view| change_service(view, |service| service.exported_here = false)),
    ];
    let mut calls = Vec::new();
    for (what, policy, further_change) in cases {
        let east = caller_of_bare_instance(&federation).await;
        let call = tunnel(east.address).await;
        say(&east.view, &Selector::All, &[policy]);
        change(&east.view, further_change);
        calls.push((what, call, east));
    }
    pass(PAST_GRACE).await;
    for (what, call, _) in &mut calls {
        assert!(is_open(call).await, "{what}");
    }
}
