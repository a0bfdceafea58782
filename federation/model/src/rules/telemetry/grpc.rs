//! The statuses and method names of gRPC.

use super::OPERATION_LEN_MAX;

/// The names of gRPC's statuses, by their numbers.
pub const GRPC_STATUSES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// The gRPC statuses that are the server's fault: UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and
/// DATA_LOSS.
pub const GRPC_SERVER_ERRORS: [u8; 6] = [2, 4, 12, 13, 14, 15];

/// Returns `package.Service/Method`, if `path` has the form of a gRPC method.
#[must_use]
pub fn grpc_method(path: &str) -> Option<&str> {
    let name = path.strip_prefix('/').filter(|name| name.len() <= OPERATION_LEN_MAX)?;
    let (service, method) = name.split_once('/')?;
    (service.split('.').all(is_identifier) && is_identifier(method)).then_some(name)
}

/// Whether `text` is an identifier of Protocol Buffers.
fn is_identifier(text: &str) -> bool {
    text.starts_with(|first: char| !first.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_of_the_form_of_a_method_name_one() {
        assert_eq!(grpc_method("/shop.v1.Reviews/List_2"), Some("shop.v1.Reviews/List_2"));
        assert_eq!(grpc_method("/Reviews/List"), Some("Reviews/List"));
        let long = format!("/a/{}", "b".repeat(OPERATION_LEN_MAX));
        for path in ["", "/", "/a", "/a/", "//b", "/users/42", "/a/b/c", "/a./b", "/a/b\"", "/a/ä", "a/b", &long] {
            assert_eq!(grpc_method(path), None, "{path}");
        }
    }
}
