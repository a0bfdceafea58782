//! Tests of paths that have several spellings or readings.

use super::*;

#[test]
fn denied_path_is_denied_in_every_spelling() {
    let rules = [deny(vec![to_paths(&["/admin", "/admin/*"])])];
    for path in [
        "/admin",
        "//admin",
        "/./admin",
        "/public/../admin",
        "/%61dmin",
        "/public/%2e%2e/admin",
        "/admin/x",
        "/admin%2fx",
        "/admin%5Cx",
        "/admin\\x",
        "/admin;x",
        "/admin;x=1/y",
        "/admin%3bx",
        "/;x/admin",
        "/%2Fadmin",
        "/public/..%2fadmin",
        "/public/..;/admin",
        "/admin%00",
        "*",
        "",
        "admin",
    ] {
        assert!(!Ask::get(path).may(&rules), "{path}");
    }
    assert_eq!(
        Ask::get("/public/..;/admin").of(&rules),
        Err(AuthzDenial::Path(crate::rules::path::PathError::Ambiguous))
    );
    assert!(Ask::get("/Admin").may(&rules) && Ask::get("/administrator").may(&rules));
}

#[test]
fn allowed_path_must_match_all_normalizations_and_is_forwarded_normalized() {
    let rules = [allow(vec![to_paths(&["/public/*", "/a%40b", "/v;1/*"])])];
    let passed_on = Ask::get("/x/..//public/%61;v=1").of(&rules).map(Permitted::into_path);
    assert_eq!(passed_on, Ok(Some("/public/a;v=1".to_owned())));
    assert!(Ask::get("/a%40b").may(&rules) && Ask::get("/v;1/x").may(&rules), "a pattern means what it says");
    for path in ["/public", "/publicity", "/public%2Fx", "/public;/x", "/public\\x", "/a@b", "/v/x"] {
        assert!(!Ask::get(path).may(&rules), "{path}");
    }
    // If no rule compares paths, the path is neither checked nor changed.
    let rules = [allow(vec![from_principals(&[PAGE])])];
    assert_eq!(Ask::get("/a/..;/b").of(&rules).map(Permitted::into_path), Ok(None));
}

#[test]
fn deny_rule_matches_every_encoding_of_its_path() {
    let denied = |pattern, path| !Ask::get(path).may(&[deny(vec![to_paths(&[pattern])])]);
    for (pattern, path) in [
        ("/users/root%40corp", "/users/root@corp"),
        ("/pkg/@scope%2Fname", "/pkg/@scope/name"),
        ("/%C3%A4/*", "/\u{e4}/x"),
        ("/admin;v=1", "/admin"),
    ] {
        assert!(denied(pattern, path), "{path} by {pattern}");
        assert!(!denied(pattern, "/other"), "{pattern}");
    }
    assert!(denied("/admin;v=1*", "/admin") && denied("/admin;v=1*", "/admin/x") && denied("*;v=1", "/a;v=1"));
    assert!(!denied("/admin;v=1*", "/administrator") && !denied("*;v=1", "/other") && !denied("/;x*", "/other"));
    let no_post = [deny(vec![to(AuthzOperation {
        methods: ValueMatch::any_of(methods(&["POST"])),
        ..AuthzOperation::default()
    })])];
    for method in ["POST", "post", "Post"] {
        assert!(!Ask(Some(PAGE), Some((method, "/"))).may(&no_post), "{method}");
    }
    let only_get = [allow(vec![to(AuthzOperation {
        methods: ValueMatch::any_of(methods(&["GET"])),
        ..AuthzOperation::default()
    })])];
    assert!(!Ask(Some(PAGE), Some(("get", "/"))).may(&only_get));
}

#[test]
fn path_exclusions_fail_closed_for_ambiguous_paths() {
    let not = |texts| to(AuthzOperation { paths: ValueMatch::none_of(paths(texts)), ..AuthzOperation::default() });
    let only_public = [deny(vec![not(&["/public/*"])])];
    assert!(Ask::get("/public/a").may(&only_public) && !Ask::get("/admin").may(&only_public));
    assert!(!Ask::get("/public%2Fa").may(&only_public), "for some readers it is not below");
    let all_but_admin = [allow(vec![not(&["/admin"])])];
    assert!(Ask::get("/public").may(&all_but_admin));
    assert!(!Ask::get("/admin;x").may(&all_but_admin), "for some readers it is");
}
