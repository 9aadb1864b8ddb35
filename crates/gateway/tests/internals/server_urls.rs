//! The mapping between the paths of a caller and those of an exposed server.

use serde_json::{Value, json};

use super::addresses::ServerUrl;

fn server() -> ServerUrl {
    ServerUrl::parse("http://127.0.0.1:9/a2a/").unwrap()
}

#[test]
fn only_plain_urls_of_http_can_be_exposed() {
    for url in ["", "9", "h:9", "https://h", "http://u@h", "http://h/?q", "http://h/a/../b"] {
        assert!(ServerUrl::parse(url).is_err(), "{url}");
    }
    assert!(ServerUrl::parse("http://h:99999").is_err());
    let url = ServerUrl::parse("http://[::1]").unwrap();
    assert_eq!((&*url.host, url.port, &*url.path_for("").unwrap()), ("::1", 80, "/"));
}

#[test]
fn no_path_leaves_the_exposed_one() {
    let outside = "/.. /../x /a/./b /%2e%2E/x /.%2e /a%2f..%2fb /..\\x /%5c..%5c /..;a/x \
                   /%252e%252e/x /%2525252e /..%20/x /..%00 /%c0%ae%c0%ae /..%3f -admin @h/";
    for rest in outside.split(' ') {
        assert!(server().path_for(rest).is_err(), "{rest}");
    }
    for rest in ["", "/", "/.well-known/a..b", "/tasks/a%2Fb:cancel", "/100%25", "/%C3%A4"] {
        assert_eq!(server().path_for(rest).unwrap(), format!("/a2a{rest}"));
    }
    assert_eq!(server().path_for("//x").unwrap(), "/a2a/x");
}

#[test]
fn links_stay_below_the_base_or_lead_to_another_machine() {
    for (link, expected) in [
        ("/a2a/x?y", Some("B/x?y")),
        ("http://localhost:9/a2a", Some("B")),
        ("x/y", Some("x/y")),
        ("https://example.org/login", Some("https://example.org/login")),
        ("/a2a-admin", None),
        ("/a2a/../admin", None),
        ("/a2a/x/%2E%2e/y", Some("B/y")),
        ("HTTP://u@0x7f.1:9/a2a/", Some("B/")),
        ("/\\localhost/", None),
        ("http://app.localhost./", None),
        ("http://2130706433:/", None),
        ("http://[::ffff:127.0.0.1]/", None),
        ("http://%6cocalhost/", None),
        ("http://\u{ff4c}ocalhost\u{3002}/", None),
        ("http://128.1/", Some("http://128.1/")),
        ("http://127.0.0.1:9/", None),
        ("//127.0.0.1:10/a2a", None),
    ] {
        assert_eq!(server().link_for(link, "B").as_deref(), expected, "{link}");
    }
}

#[test]
fn cards_of_both_versions_keep_only_the_interfaces_that_are_reached() {
    let rewritten = |mut card: Value| server().rewrite_card(&mut card, "B").map(|()| card);
    let new = json!({ "signatures": [1], "provider": { "url": "http://p/a2a" },
        "supportedInterfaces": [
            { "url": "http://0.0.0.0:9/a2a/rpc", "protocolBinding": "JSONRPC" },
            { "url": "http://0.0.0.0:9/a2a", "protocolBinding": "GRPC" },
            { "url": "http://0.0.0.0:10/a2a" }, { "url": "http://0.0.0.0:9/other" }, 7] });
    let interfaces = json!([{ "url": "B/rpc", "protocolBinding": "JSONRPC" }]);
    let expected =
        json!({ "provider": { "url": "http://p/a2a" }, "supportedInterfaces": interfaces });
    assert_eq!(rewritten(new), Ok(expected));

    let old = json!({ "url": "h:50051", "preferredTransport": "GRPC", "additionalInterfaces":
        [{ "url": "https://example.org/a2a/", "transport": "JSONRPC" }] });
    let expected = json!({ "url": "B/", "preferredTransport": "JSONRPC",
        "additionalInterfaces": [{ "url": "B/", "transport": "JSONRPC" }] });
    assert_eq!(rewritten(old), Ok(expected));

    assert!(rewritten(json!({ "url": "http://127.0.0.1:9/other" })).is_err());
}
