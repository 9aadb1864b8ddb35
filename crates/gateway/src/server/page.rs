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
const STYLE: &str = "text/css; charset=utf-8";

/// The path, the type and the content of a file.
macro_rules! page_file {
    ($name:literal, $kind:expr) => {
        (concat!("/", $name), $kind, include_str!(concat!("../../page/", $name)))
    };
}

const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("../../page/index.html")),
    page_file!("icon.svg", "image/svg+xml"),
    page_file!("page.css", STYLE),
    page_file!("views.css", STYLE),
    page_file!("actions.js", SCRIPT),
    page_file!("agents.js", SCRIPT),
    page_file!("api.js", SCRIPT),
    page_file!("charts.js", SCRIPT),
    page_file!("dom.js", SCRIPT),
    page_file!("failures.js", SCRIPT),
    page_file!("format.js", SCRIPT),
    page_file!("machines.js", SCRIPT),
    page_file!("main.js", SCRIPT),
    page_file!("messages.js", SCRIPT),
    page_file!("network.js", SCRIPT),
    page_file!("overview.js", SCRIPT),
    page_file!("pace.js", SCRIPT),
    page_file!("payloads.js", SCRIPT),
    page_file!("picture.js", SCRIPT),
    page_file!("questions.js", SCRIPT),
    page_file!("queue.js", SCRIPT),
    page_file!("route.js", SCRIPT),
    page_file!("scroll.js", SCRIPT),
    page_file!("search.js", SCRIPT),
    page_file!("steps.js", SCRIPT),
    page_file!("stored.js", SCRIPT),
    page_file!("task.js", SCRIPT),
    page_file!("widgets.js", SCRIPT),
    page_file!("work.js", SCRIPT),
];

pub(super) fn files() -> Router {
    FILES.iter().fold(Router::new(), |router, &(path, kind, content)| {
        let headers = [
            (header::CONTENT_TYPE, kind),
            (header::CONTENT_SECURITY_POLICY, CSP),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router.route(path, get(move || async move { (headers, content) }))
    })
}

pub(super) fn has_file(path: &str) -> bool {
    FILES.iter().any(|(own, ..)| *own == path)
}
