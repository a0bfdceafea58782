//! Properties that hold for every path and policy.

use proptest::prelude::*;

use super::*;
use crate::rules::path::canonical;

proptest! {
    /// A rule that denies `/admin` blocks every spelling that an application would resolve below `/admin` if it decoded
    /// everything and stripped path parameters.
    #[test]
    fn permitted_path_never_normalizes_to_a_denied_path(path in "/([ad]|min|/|[.;\\\\]|%2[eEfF]|%5[cC]|%3[bB]|%61dmin|admin){0,10}") {
        let rules = [deny(vec![to_paths(&["/admin", "/admin/*"])])];
        let Ok(permitted) = Ask::get(&path).of(&rules) else { return Ok(()) };
        let passed_on = permitted.into_path().unwrap_or_else(|| path.clone());
        prop_assert!(!passed_on.split('/').any(|segment| matches!(segment, "." | "..")), "{} by {}", passed_on, path);
        let lower = canonical(&passed_on).expect("it was judged").replace("%2F", "/").replace("%5C", "/").replace('\\', "/").replace("%3B", ";");
        let segments: Vec<&str> =
            lower.split('/').map(|part| part.split(';').next().unwrap_or_default()).filter(|part| !part.is_empty()).collect();
        prop_assert_ne!(segments.first(), Some(&"admin"), "{} by {}", passed_on, path);
    }

    /// Adding a `DENY` policy never admits a caller that was denied without it.
    #[test]
    fn adding_a_deny_policy_never_admits_a_request(path in "/[ab]{0,2}", kind in 0..4_u8, stranger in any::<bool>()) {
        let extra = match kind {
            0 => from_principals(&["*"]),
            1 => to_paths(&["/a*"]),
            2 => to(AuthzOperation { ports: ValueMatch::any_of([PORT]), ..AuthzOperation::default() }),
            _ => AuthzRule::default(),
        };
        let ask = Ask((!stranger).then_some(PAGE), Some(("GET", &*path)));
        for policies in [vec![], vec![allow(vec![to_paths(&["/*"])])], vec![allow(vec![])]] {
            let before = ask.may(&policies);
            let mut more = policies.clone();
            more.push(deny(vec![extra.clone()]));
            prop_assert!(before || !ask.may(&more));
        }
    }
}
