//! Properties of every incremental parser.

use std::fmt::Debug;

/// The maximum number of prefixes tried per input. Longer inputs are sampled.
const PREFIXES_MAX: usize = 256;

/// A parser's result for the bytes so far.
#[derive(Debug)]
pub(crate) enum Answer<T, E> {
    /// The parser needs at least this many bytes in total.
    NeedMore(usize),
    /// A result that further bytes do not change.
    Final(Result<T, E>),
}

/// Asserts that a final result stays the same for all longer prefixes, that success comes no earlier than announced,
/// and that the parser only asks for more bytes than it has.
pub(crate) fn agree<T: Debug + PartialEq, E: Debug + PartialEq>(bytes: &[u8], read: impl Fn(&[u8]) -> Answer<T, E>) {
    let step = bytes.len() / PREFIXES_MAX + 1;
    let mut last = None;
    let mut least = 0;
    for end in (0..bytes.len()).step_by(step).chain([bytes.len()]) {
        match (read(&bytes[..end]), &last) {
            (Answer::NeedMore(total), None) => {
                assert!(total > end, "{total} of {end}: it would be asked forever");
                least = least.max(total);
            }
            (Answer::NeedMore(total), Some(last)) => unreachable!("{last:?}, and then {total} at {end}"),
            (Answer::Final(answer), Some(last)) => assert_eq!(&answer, last, "at {end} of {}", bytes.len()),
            (Answer::Final(answer), None) => {
                assert!(answer.is_err() || end >= least, "{answer:?} at {end}, before {least}");
                last = Some(answer);
            }
        }
    }
}
