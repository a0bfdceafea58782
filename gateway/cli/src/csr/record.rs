//! The record of the newest certificates that an offline root has signed for each gateway, and the rules by which
//! `csr renew` signs without a person.
//!
//! The gateways are not trusted here: their answers can remove an entry, but only a signature of this root or a
//! person's `csr adopt` adds one. The record is saved before certificates leave the process, so a key that is in use
//! anywhere is never newer than the record.
//!
//! Only commands run a root's signer; a gateway never does.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use isthmus_api::ca_files::{GatewayRequests, RequestsFile, Signed, SignedFile};
use isthmus_api::{CaRequest, CaRequests, time};
use isthmus_identity::renewal::{CertifiedGateway, has_endorsement};
use isthmus_identity::{IdentityError, RootAuthority};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::value::time::UnixMillis;

use super::{failed, read, write};
use crate::CliError;

/// The record's file in the root's directory. It has the format of `csr sign --out`.
const RECORD_FILE: &str = "certified.json";
/// The file that a command locks while it uses the record. The record itself is replaced by each change.
const LOCK_FILE: &str = "certified.lock";

/// The answer to a request that needs no person.
#[derive(Debug, PartialEq)]
pub(super) enum RenewalAction {
    /// Certify the new keys.
    Sign(GatewayRequests),
    /// Import these certificates, which an earlier run has signed for the same keys.
    Resend(Signed),
}

/// The reason why a request is left to a person.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum HoldReason {
    #[error("it joins")]
    Join,
    #[error("it is not on this root's record")]
    NotOnRecord,
    #[error("its entry on the record has lapsed ({0})")]
    Lapsed(String),
    #[error("its request is malformed ({0})")]
    Malformed(String),
    #[error("its request is not signed by its present key")]
    NotEndorsed,
    #[error("its request is not signed by its newest key on the record: find out who has that key before you sign")]
    WrongKey,
    #[error("it asks early, and is not renewed unattended before {}", time::moment(*.0))]
    NotDue(UnixMillis),
}

/// The newest certificates of one root, by cluster and gateway.
pub(super) struct RenewalRecord<'a> {
    root: &'a RootAuthority,
    entries: BTreeMap<(ClusterName, Label), Signed>,
}

impl<'a> RenewalRecord<'a> {
    fn new(root: &'a RootAuthority) -> Self {
        Self { root, entries: BTreeMap::new() }
    }

    fn entry(&self, cluster: &ClusterName, gateway: &Label) -> Option<&Signed> {
        self.entries.get(&(cluster.clone(), gateway.clone()))
    }

    /// Whether the record has any entry for the gateway of `member`.
    pub(super) fn knows(&self, member: &Signed) -> bool {
        self.entry(&member.cluster, &member.gateway).is_some()
    }

    /// Replaces a gateway's entry.
    pub(super) fn insert(&mut self, signed: Signed) {
        self.entries.insert((signed.cluster.clone(), signed.gateway.clone()), signed);
    }

    /// Removes the gateways that have left, and those that were certified later without this record. Their keys then
    /// get no renewal, even if gateways claim them as members again. Returns the names.
    pub(super) fn prune(&mut self, members: &[Signed], waiting: &[CaRequest]) -> Vec<String> {
        let is_current = |entry: &Signed| {
            let member = members.iter().find(|one| one.cluster == entry.cluster && one.gateway == entry.gateway);
            match member {
                Some(member) => member.certificates.not_after <= entry.certificates.not_after,
                // A person has signed this join, and not imported it yet.
                None => waiting.iter().any(|request| request.requests.authority_key == entry.authority_key),
            }
        };
        let removed = self.entries.extract_if(.., |_, entry| !is_current(entry));
        removed.map(|((cluster, gateway), _)| format!("{cluster}/{gateway}")).collect()
    }

    /// Decides about a request. Call [`prune`](Self::prune) first, so that only members are on the record.
    pub(super) fn decide(&self, request: &CaRequest, now: SystemTime) -> Result<RenewalAction, HoldReason> {
        let CaRequest { cluster, gateway, requests, certificates_end, .. } = request;
        if certificates_end.is_none() {
            return Err(HoldReason::Join);
        }
        let entry = self.entry(cluster, gateway).ok_or(HoldReason::NotOnRecord)?;
        // An expired key is not renewed unattended. Otherwise a disk that was stolen years ago would still count.
        let newest = self.verify(entry, now).map_err(|error| HoldReason::Lapsed(error.to_string()))?;
        if newest.key() == requests.gateway_key && entry.authority_key == requests.authority_key {
            return Ok(RenewalAction::Resend(entry.clone()));
        }

        let asking = GatewayRequests { cluster: cluster.clone(), gateway: gateway.clone(), requests: requests.clone() };
        let file = RequestsFile::new(self.root.federation().clone(), self.root.digest(), vec![asking.clone()]);
        file.check().map_err(|error| HoldReason::Malformed(error.to_string()))?;
        if !has_endorsement(requests) {
            return Err(HoldReason::NotEndorsed);
        }
        if !newest.has_endorsed(requests) {
            return Err(HoldReason::WrongKey);
        }

        // Gateways ask after two thirds of the lifetime. Waiting for half of it limits each name to about two valid
        // keys, however often its holder asks.
        let (not_before, not_after) = newest.lifetime();
        let due = not_before + not_after.duration_since(not_before).unwrap_or_default() / 2;
        if now < due {
            return Err(HoldReason::NotDue(due.into()));
        }
        Ok(RenewalAction::Sign(asking))
    }

    /// Verifies a member's certificate, and returns it if it is newer than the record's. A gateway that offers an older
    /// one cannot bring back a replaced key.
    pub(super) fn check_adoption(
        &self,
        member: &Signed,
        now: SystemTime,
    ) -> Result<Option<CertifiedGateway>, IdentityError> {
        let offered = self.verify(member, now)?;
        let recorded = self.entry(&member.cluster, &member.gateway).and_then(|entry| self.verify(entry, now).ok());
        let is_newer = recorded.is_none_or(|recorded| recorded.lifetime() < offered.lifetime());
        Ok(is_newer.then_some(offered))
    }

    fn verify(&self, signed: &Signed, now: SystemTime) -> Result<CertifiedGateway, IdentityError> {
        let id = SpiffeId::gateway(self.root.federation().trust_domain(&signed.cluster), signed.gateway.clone());
        CertifiedGateway::verify(self.root, id, &signed.certificates.gateway.0, now)
    }
}

/// A record and its file, which no other command can use meanwhile.
pub(super) struct RecordFile<'a> {
    pub(super) record: RenewalRecord<'a>,
    dir: PathBuf,
    _lock: File,
}

impl<'a> RecordFile<'a> {
    /// Opens the record in `dir`, if there is one. Without one, `dir` may be read-only.
    pub(super) fn open(dir: &Path, root: &'a RootAuthority) -> Result<Option<Self>, CliError> {
        let exists = dir.join(RECORD_FILE).exists();
        exists.then(|| Self::open_or_create(dir, root)).transpose()
    }

    /// Opens the record in `dir`, or an empty one.
    pub(super) fn open_or_create(dir: &Path, root: &'a RootAuthority) -> Result<Self, CliError> {
        let lock = lock(&dir.join(LOCK_FILE))?;
        let path = dir.join(RECORD_FILE);
        let stored: Option<SignedFile> = path.exists().then(|| read(&path)).transpose()?;

        let mut record = RenewalRecord::new(root);
        // A new root starts with an empty record: a rotation may be meant to end the trust in the old root's keys.
        if let Some(stored) = stored.filter(|stored| stored.root == root.digest()) {
            if stored.federation != *root.federation() {
                let why = format!("it is the record of {}: use one directory for each federation", stored.federation);
                return Err(failed(&path, why));
            }
            stored.entries.into_iter().for_each(|entry| record.insert(entry));
        }
        Ok(Self { record, dir: dir.to_owned(), _lock: lock })
    }

    /// Replaces the file atomically and durably.
    pub(super) fn save(&self) -> Result<(), CliError> {
        let path = self.dir.join(RECORD_FILE);
        let RenewalRecord { root, entries } = &self.record;
        let file = SignedFile::new(root.federation().clone(), root.digest(), entries.values().cloned().collect());
        // A record beyond the limits of a file could not be opened again.
        let text = file.to_text().map_err(|error| failed(&path, error))?;
        if let Err(error) = SignedFile::parse(text.as_bytes()) {
            return Err(failed(&path, format_args!("{error}: `isthmus csr renew` removes former members")));
        }
        write(&path, &file)?;
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(|error| failed(&self.dir, error))
    }
}

fn lock(path: &Path) -> Result<File, CliError> {
    let file = File::create(path).map_err(|error| failed(path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(failed(path, "another command uses the record: try again when it has ended"))
        }
        Err(TryLockError::Error(error)) => Err(failed(path, error)),
    }
}

/// Loads the root in `dir`, and checks that the gateway's federation signs with it.
pub(super) fn load_signing_root(dir: &Path, waiting: &CaRequests) -> Result<RootAuthority, CliError> {
    let CaRequests { federation, root: asked, offline, .. } = waiting;
    if !offline {
        return Err(CliError::Failed("the root's key is sealed to the keepers, which sign by themselves".to_owned()));
    }
    let root = RootAuthority::load(dir, federation.clone()).map_err(|error| failed(dir, error))?;
    if root.is_made_for_another() {
        return Err(failed(dir, format_args!("the gateway belongs to {federation}, which the root was not made for")));
    }
    if root.digest() != *asked {
        let own = root.digest();
        let why = format!("it has root {own}, but root {asked} signs: after a rotation, name the new root's directory");
        return Err(failed(dir, why));
    }
    Ok(root)
}
