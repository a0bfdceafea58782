//! Objects that refer to something which cannot be fetched or resolved.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_sources::{ObjectKey, ObjectKind};
use parking_lot::Mutex;

use super::{FetchError, GetError};

/// The reason why an object's resource is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FetchProblem {
    /// The text for the object's status.
    pub(crate) reason: String,
    /// Details for operators only, because authors of objects could use them to scan the gateway's networks.
    pub(crate) cause: Option<String>,
}

impl FetchProblem {
    /// Returns the problem, prefixed with `address`.
    pub(crate) fn at(&self, address: &str) -> Self {
        Self { reason: format!("{address}: {}", self.reason), cause: self.cause.clone() }
    }

    /// Returns the text for operators, which includes the cause.
    pub(crate) fn whole(&self) -> String {
        self.cause.as_ref().map_or_else(|| self.reason.clone(), |cause| format!("{}: {cause}", self.reason))
    }
}

impl From<String> for FetchProblem {
    fn from(reason: String) -> Self {
        Self { reason, cause: None }
    }
}

impl From<&FetchError> for FetchProblem {
    /// Gives unknown names, closed ports, timeouts and untrusted certificates the same `reason`; only `cause` differs.
    fn from(error: &FetchError) -> Self {
        use FetchError::{Get, Inside, Io, Timeout, Unlisted};
        if !matches!(error, Io(_) | Timeout(_) | Inside(_) | Unlisted(_) | Get(GetError::Http(_))) {
            return error.to_string().into();
        }
        let reason = "no server that the gateway may ask and trusts answers there".to_owned();
        Self { reason, cause: Some(error.to_string()) }
    }
}

/// The problems by object. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct FetchProblems(Arc<Mutex<BTreeMap<ObjectKey, FetchProblem>>>);

impl FetchProblems {
    /// Replaces the problems of all objects of `kind`.
    pub(crate) fn replace(&self, kind: ObjectKind, problems: Vec<(NamespacedName, FetchProblem)>) {
        let key = |NamespacedName { namespace, name }| ObjectKey { kind, namespace, name };
        let mut all = self.0.lock();
        all.retain(|key, _| key.kind != kind);
        all.extend(problems.into_iter().map(|(name, problem)| (key(name), problem)));
    }

    pub(crate) fn has(&self, kind: ObjectKind, name: &NamespacedName) -> bool {
        let NamespacedName { namespace, name } = name.clone();
        self.0.lock().contains_key(&ObjectKey { kind, namespace, name })
    }

    pub(crate) fn all(&self) -> BTreeMap<ObjectKey, FetchProblem> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::io::ErrorKind;
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_status_of_an_object_does_not_distinguish_unreachable_hosts() {
        let errors = [
            FetchError::Io(ErrorKind::ConnectionRefused.into()),
            FetchError::Io(ErrorKind::InvalidData.into()),
            FetchError::Timeout(Duration::from_secs(10)),
            FetchError::Inside("a".to_owned()),
            FetchError::Unlisted("a".to_owned()),
        ];
        let problems = errors.each_ref().map(FetchProblem::from);
        assert_eq!(problems.iter().map(|problem| &problem.reason).collect::<BTreeSet<_>>().len(), 1);
        assert_eq!(problems.iter().map(FetchProblem::whole).collect::<BTreeSet<_>>().len(), errors.len());
    }
}
