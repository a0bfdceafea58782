//! Elects one of a cluster's gateways with a Lease, by the rules of Kubernetes' own controllers.
//!
//! No date is compared, because the clocks of two nodes may differ. A candidate takes the Lease when it has seen it
//! unchanged for its duration, and a holder that cannot renew it stops earlier than that. The crates for this purpose
//! compare dates, and go on leading while the API server is silent.
//!
//! A candidate takes the Lease immediately if the holder's node is [unreachable](super::unreachable), unless the holder
//! has listed that candidate as unreachable on the Lease. If two gateways cannot reach each other, only one can
//! therefore mark the other as not ready.

use std::time::Duration;

use isthmus_config::kube::{LEASE, NAMESPACE, cause};
use isthmus_identity::clock;
use isthmus_model::name::Label;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Error, ResourceExt};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::unreachable::UnreachableSiblings;
use super::{InPod, LastFailure};

/// The annotation with the gateways that the holder cannot reach.
const UNREACHABLE_ANNOTATION: &str = "isthmus.dev/unreachable";
/// The duration that the holder writes into the Lease.
const LEASE_SECONDS: i32 = 15;
/// How long the holder writes after it began its last successful renewal.
const HELD_FOR: Duration = Duration::from_secs(10);
/// The pause between two attempts to renew or take the Lease.
const ATTEMPT_EVERY: Duration = Duration::from_secs(2);
/// The timeout of an attempt. Two fit into [`HELD_FOR`].
const ATTEMPT_WITHIN: Duration = Duration::from_secs(3);

/// The time until which this gateway may write. Dropping it releases the Lease.
pub(super) struct Tenure(watch::Receiver<Instant>);

impl Tenure {
    /// Starts a task that takes the Lease when it is free, and renews it.
    pub(super) fn campaign(pod: InPod, unreachable: UnreachableSiblings) -> Self {
        let (publish, until) = watch::channel(Instant::now());
        let leases = Api::namespaced(pod.client.clone(), NAMESPACE);
        tokio::spawn(LeaseCandidate { pod, leases, unreachable, seen: ObservedLease::default() }.run(publish));
        Self(until)
    }

    /// Returns when this gateway holds the Lease.
    pub(super) async fn begins(&mut self) {
        if self.0.wait_for(|until| Instant::now() < *until).await.is_err() {
            std::future::pending().await
        }
    }

    /// Returns when another gateway holds the Lease, or may soon take it.
    pub(super) async fn ends(&mut self) {
        loop {
            let until = *self.0.borrow_and_update();
            if !matches!(timeout_at(until, self.0.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}

/// The Lease as it was last read, and since when it has been so.
#[derive(Default)]
struct ObservedLease(Option<(LeaseSpec, Instant)>);

impl ObservedLease {
    /// Notes the Lease's state, and returns whether the gateway `own` may write its name into it.
    fn is_free(&mut self, spec: &LeaseSpec, own: &str, now: Instant) -> bool {
        self.0.take_if(|(known, _)| known != spec);
        let (_, since) = self.0.get_or_insert_with(|| (spec.clone(), now));
        let duration = Duration::from_secs(spec.lease_duration_seconds.unwrap_or(0).unsigned_abs().into());
        let holder = spec.holder_identity.as_deref().unwrap_or_default();
        holder.is_empty() || holder == own || now.duration_since(*since) >= duration
    }
}

/// Whether gateway `own` may take the Lease before it expires: the holder is among the `lost` pods, and has not listed
/// `own` as unreachable.
fn may_seize(lease: &Lease, own: &str, lost: &[Pod]) -> bool {
    let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_ref());
    let is_named =
        lease.annotations().get(UNREACHABLE_ANNOTATION).is_some_and(|names| names.split(',').any(|name| name == own));
    !is_named && lost.iter().any(|pod| pod.metadata.name.as_ref() == holder)
}

struct LeaseCandidate {
    pod: InPod,
    leases: Api<Lease>,
    unreachable: UnreachableSiblings,
    seen: ObservedLease,
}

impl LeaseCandidate {
    async fn run(mut self, publish: watch::Sender<Instant>) {
        let mut last = LastFailure::default();
        while !publish.is_closed() {
            let began = Instant::now();
            let attempt = timeout(ATTEMPT_WITHIN, self.hold()).await.map_err(|_| "no answer".to_owned());
            match attempt.and_then(|held| held.map_err(cause)) {
                Ok(is_held) => {
                    publish.send_replace(if is_held { began + HELD_FOR } else { began });
                    last = LastFailure::default();
                }
                Err(reason) if last.is_new(&reason) => tracing::warn!(reason, "cannot use the Lease {LEASE}"),
                Err(_) => {}
            }
            tokio::select! {
                () = publish.closed() => {}
                Ok(()) = self.unreachable.changed() => {}
                () = clock::pause(ATTEMPT_EVERY) => {}
            }
        }
        if let Err(error) = self.release().await {
            tracing::info!(%error, "the next gateway leads when the Lease {LEASE} has expired");
        }
    }

    /// Takes or renews the Lease. Returns `false` if another gateway has it.
    async fn hold(&mut self) -> Result<bool, Error> {
        let metadata = ObjectMeta { name: Some(LEASE.to_owned()), ..ObjectMeta::default() };
        let mut lease = self.leases.get_opt(LEASE).await?.unwrap_or(Lease { metadata, spec: None });
        let unreachable = self.unreachable.borrow_and_update().clone();
        let names: Vec<&str> = unreachable.keys().map(Label::as_str).collect();
        let own = self.pod.pod.name.as_str();
        let lost = self.pod.pods_to_remove(&unreachable).await?;
        let may_seize = may_seize(&lease, own, &lost);
        lease.annotations_mut().insert(UNREACHABLE_ANNOTATION.to_owned(), names.join(","));
        let spec = lease.spec.get_or_insert_default();
        if !self.seen.is_free(spec, own, Instant::now()) && !may_seize {
            return Ok(false);
        }
        spec.renew_time = Some(MicroTime(Timestamp::now()));
        spec.lease_duration_seconds = Some(LEASE_SECONDS);
        if spec.holder_identity.replace(own.to_owned()).as_deref() != Some(own) {
            spec.acquire_time.clone_from(&spec.renew_time);
        }
        if lease.metadata.owner_references.is_none() {
            // This fails once the installation is deleted, so that its last gateway does not write again.
            lease.metadata.owner_references = Some(self.pod.owners().await?);
        }
        let written = match lease.metadata.resource_version {
            Some(_) => self.leases.replace(LEASE, &PostParams::default(), &lease).await,
            None => self.leases.create(&PostParams::default(), &lease).await,
        };
        match written {
            Err(Error::Api(status)) if status.is_conflict() || status.is_already_exists() => return Ok(false),
            written => written?,
        };
        for pod in &lost {
            self.pod.mark_unready(pod).await;
        }
        Ok(true)
    }

    /// Removes this gateway's name, so that the next one need not wait.
    async fn release(&self) -> Result<(), Error> {
        let mut lease = self.leases.get(LEASE).await?;
        let holder = &mut lease.spec.get_or_insert_default().holder_identity;
        if holder.take_if(|holder| holder == self.pod.pod.name.as_str()).is_some() {
            self.leases.replace(LEASE, &PostParams::default(), &lease).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn lease_expiry_uses_observed_renewals_and_ignores_timestamps() {
        let renewed = |second| LeaseSpec {
            holder_identity: Some("isthmus-0".to_owned()),
            lease_duration_seconds: Some(LEASE_SECONDS),
            renew_time: Timestamp::from_second(second).ok().map(MicroTime),
            ..LeaseSpec::default()
        };
        let mut seen = ObservedLease::default();
        let start = Instant::now();
        let mut is_free = |spec, after| seen.is_free(&spec, "isthmus-1", start + Duration::from_secs(after));
        assert!(!is_free(renewed(0), 0), "its date is long past");
        assert!(!is_free(renewed(1), 14) && !is_free(renewed(1), 28), "a renewal counts from when it is seen");
        assert!(is_free(renewed(1), 29));
        assert!(is_free(LeaseSpec { holder_identity: None, ..renewed(2) }, 30), "it was released");
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_that_cannot_renew_stops_before_another_may_begin() {
        let start = Instant::now();
        let (publish, until) = watch::channel(start + HELD_FOR);
        let mut tenure = Tenure(until);
        tenure.begins().await;
        let renew_once = async {
            sleep(ATTEMPT_EVERY).await;
            publish.send_replace(Instant::now() + HELD_FOR);
        };
        tokio::join!(tenure.ends(), renew_once);
        assert_eq!(start.elapsed(), ATTEMPT_EVERY + HELD_FOR);
    }

    #[test]
    fn only_one_of_two_gateways_that_cannot_reach_each_other_gets_the_lease() {
        let pod = |name: &str| Pod {
            metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
            ..Pod::default()
        };
        let spec = LeaseSpec { holder_identity: Some("isthmus-0".to_owned()), ..LeaseSpec::default() };
        let mut lease = Lease { spec: Some(spec), ..Lease::default() };
        assert!(!may_seize(&lease, "isthmus-1", &[pod("isthmus-2")]));
        assert!(may_seize(&lease, "isthmus-1", &[pod("isthmus-0")]));
        lease.annotations_mut().insert(UNREACHABLE_ANNOTATION.to_owned(), "isthmus-1,isthmus-2".to_owned());
        assert!(!may_seize(&lease, "isthmus-1", &[pod("isthmus-0")]));
    }
}
