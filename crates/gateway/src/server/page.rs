//! The static files of the web page. They hold no data, so they need no token.

use axum::Router;
use axum::http::header;
use axum::routing::get;

/// The Content Security Policy. The page holds the token and shows text from other nodes. So it may
/// run only its own scripts, connect only to this node, and not parse strings as HTML.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const FILES: [(&str, &str, &str); 9] = [
    ("/", "text/html; charset=utf-8", include_str!("../../page/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("../../page/page.css")),
    ("/icon.svg", "image/svg+xml", include_str!("../../page/icon.svg")),
    ("/main.js", SCRIPT, include_str!("../../page/main.js")),
    ("/dom.js", SCRIPT, include_str!("../../page/dom.js")),
    ("/lists.js", SCRIPT, include_str!("../../page/lists.js")),
    ("/stored.js", SCRIPT, include_str!("../../page/stored.js")),
    ("/picture.js", SCRIPT, include_str!("../../page/picture.js")),
    ("/queues.js", SCRIPT, include_str!("../../page/queues.js")),
];

pub(super) fn files() -> Router {
    FILES.into_iter().fold(Router::new(), |router, (path, kind, content)| {
        let headers = [
            (header::CONTENT_TYPE, kind),
            (header::CONTENT_SECURITY_POLICY, CSP),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router.route(path, get(move || async move { (headers, content) }))
    })
}
