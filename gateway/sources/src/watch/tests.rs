use isthmus_tests::harness::HANG_GUARD;
use tokio::time::timeout;

use super::*;

async fn wait_for(source: &ObjectSource, what: impl Fn(&SourceState) -> bool) -> Arc<SourceState> {
    let mut state = source.state();
    let found = timeout(HANG_GUARD, state.wait_for(|state| what(state))).await;
    found.expect("in time").expect("the source runs").clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn without_inotify_the_directory_is_polled_and_the_reason_reported() {
    let directory = tempfile::tempdir().expect("created");
    let (_, happened) = watch::channel(());
    let path = directory.path().to_owned();
    let source = ObjectSource::start_with(
        path,
        ReadOptions::default(),
        FileVersions::default(),
        Watches::unavailable(),
        happened,
    )
    .await
    .expect("started");
    let first = wait_for(&source, |_| true).await;
    assert!(first.problems[0].reason.contains("max_user_watches"), "{:?}", first.problems);
    let manifest = "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n";
    std::fs::write(directory.path().join("a.yaml"), manifest).expect("written");
    wait_for(&source, |state| state.catalog.services.len() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_watch_ends_with_the_source() {
    let directory = tempfile::tempdir().expect("created");
    let source = ObjectSource::directory(directory.path(), ReadOptions::default(), None).await.expect("started");
    let mut state = source.state();
    state.mark_unchanged();
    drop(source);
    let ended = timeout(HANG_GUARD, state.changed()).await.expect("in time");
    assert!(ended.is_err(), "the channel closes");
}

#[test]
fn read_access_events_are_not_changes() {
    assert!(!is_change(EventKind::Access(AccessKind::Open(AccessMode::Any))));
    assert!(!is_change(EventKind::Access(AccessKind::Close(AccessMode::Read))));
    assert!(is_change(EventKind::Access(AccessKind::Close(AccessMode::Write))));
    assert!(is_change(EventKind::Other), "a queue overflow is a reason to look");
}
