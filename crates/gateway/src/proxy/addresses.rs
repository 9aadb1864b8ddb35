//! Maps the paths of a caller to those of a server, and the server's addresses back: in redirects,
//! and in A2A cards of the versions 0.3 and 1.0.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use hyper::Uri;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use crate::error::{Code, Error};

/// How often a path may be percent-encoded.
const MAX_ENCODINGS: usize = 3;

/// The URL of an exposed server.
#[derive(Clone, Debug)]
pub(crate) struct ServerUrl {
    /// The value of `Host`.
    pub(super) authority: String,
    /// Without the brackets of IPv6.
    pub(super) host: String,
    pub(super) port: u16,
    /// Empty, or a path without a final slash.
    prefix: String,
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}{}", self.authority, self.prefix)
    }
}

/// Splits an absolute URL of HTTP into its host, its port, and the rest.
fn split(url: &str) -> Option<(String, u16, &str)> {
    let (scheme, rest) = url.split_once(':')?;
    let rest = rest.trim_start_matches(['/', '\\']);
    let default_port = match scheme.to_ascii_lowercase().as_str() {
        "http" => 80,
        "https" => 443,
        _ => return None,
    };
    let (authority, rest) = rest.split_at(rest.find(['/', '\\', '?', '#']).unwrap_or(rest.len()));
    let authority = authority.rsplit('@').next()?;
    let (host, port) = match authority.rsplit_once(':') {
        // The colon is a part of an IPv6 address.
        Some(_) if authority.ends_with(']') => (authority, default_port),
        Some((host, "")) => (host, default_port),
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, default_port),
    };
    Some((host.trim_matches(['[', ']']).to_ascii_lowercase(), port, rest))
}

/// One spelling for all that clients read as the same host.
fn canonical(host: &str) -> String {
    let ascii = |c: char| match c {
        '\u{3002}' | '\u{ff61}' => '.',
        // The full-width forms.
        '\u{ff01}'..='\u{ff5e}' => char::from((u32::from(c) - 0xfee0) as u8),
        _ => c,
    };
    let host: String = percent_decode_str(host).decode_utf8_lossy().chars().map(ascii).collect();
    let host = host.split('%').next().unwrap_or_default().trim_end_matches('.').to_lowercase();
    let ip = host.parse().ok().or_else(|| short_ipv4(&host).map(IpAddr::V4));
    ip.map_or(host, |ip: IpAddr| ip.to_canonical().to_string())
}

/// Reads the forms of inet_aton(3), such as `127.1` and `0x7f000001`.
fn short_ipv4(host: &str) -> Option<Ipv4Addr> {
    let number = |part: &str| match part.strip_prefix("0x") {
        Some(hex) => u32::from_str_radix(&format!("0{hex}"), 16).ok(),
        None => u32::from_str_radix(part, if part.starts_with('0') { 8 } else { 10 }).ok(),
    };
    let parts: Vec<u32> = host.split('.').map(number).collect::<Option<_>>()?;
    let (last, bytes) = parts.split_last().filter(|(_, bytes)| bytes.len() < 4)?;
    let high = bytes.iter().zip([24, 16, 8]).fold(0, |all, (byte, shift)| all | byte << shift);
    let fits = bytes.iter().all(|byte| *byte < 256) && *last <= u32::MAX >> (8 * bytes.len());
    fits.then(|| (high | last).into())
}

/// Whether `host` means another machine to a caller than to the server.
fn is_local(host: &str) -> bool {
    let host = canonical(host);
    ["localhost", "localhost.localdomain", "ip6-localhost", "ip6-loopback"].contains(&&*host)
        || host.ends_with(".localhost")
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified())
}

/// Splits a link where its query or its fragment begins.
fn split_query(link: &str) -> (&str, &str) {
    link.split_at(link.find(['?', '#']).unwrap_or(link.len()))
}

/// Resolves the dot segments of an absolute path as a browser does.
fn without_dots(link: &str) -> String {
    let (path, query) = split_query(link);
    let (mut kept, mut is_folder) = (Vec::new(), false);
    for segment in path.split(['/', '\\']).skip(1) {
        let plain = segment.to_ascii_lowercase().replace("%2e", ".");
        is_folder = plain == "." || plain == "..";
        if plain == ".." {
            kept.pop();
        } else if !is_folder {
            kept.push(segment);
        }
    }
    kept.extend(is_folder.then_some(""));
    kept.into_iter().flat_map(|segment| ["/", segment]).chain([query]).collect()
}

/// Whether no server can read a segment of `path` as `.` or `..`. Some decode twice, take `\` for
/// `/`, or ignore blanks and what follows a `;`.
fn stays_below(path: &str) -> bool {
    let mut path = path.to_owned();
    for _ in 0..=MAX_ENCODINGS {
        let Ok(decoded) = percent_decode_str(&path).decode_utf8() else { return false };
        if decoded == path {
            let is_dots = |segment: &str| {
                let name = segment.split([';', '?', '#']).next().unwrap_or_default();
                name.contains('.') && name.chars().all(|c| c == '.' || c == ' ')
            };
            return !path.contains(char::is_control) && !path.split(['/', '\\']).any(is_dots);
        }
        path = decoded.into_owned();
    }
    false
}

impl ServerUrl {
    pub(crate) fn parse(url: &str) -> Result<Self, Error> {
        let wrong = |why: &str| {
            let help = "name the server as in http://127.0.0.1:9999, or with a path below which \
                        callers stay";
            Error::with_code(Code::Usage, format!("{url:?} cannot be exposed: {why}"), help)
        };
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("http"));
        let authority = uri.as_ref().and_then(Uri::authority).map(ToString::to_string);
        let authority =
            authority.ok_or_else(|| wrong("it is not a URL that begins with http://"))?;
        if url.contains(['?', '#']) || authority.contains('@') {
            return Err(wrong("it has a user, a query or a fragment"));
        }
        let (host, port, path) = split(url).ok_or_else(|| wrong("its port is not valid"))?;
        if host.is_empty() || !stays_below(path) {
            return Err(wrong("it has no host, or a dot segment"));
        }
        if let Some((base, "agent-card.json" | "agent.json")) =
            url.trim_end_matches('/').rsplit_once("/.well-known/")
        {
            let help = format!("give the base URL: {base}");
            return Err(Error { help, ..wrong("it is the URL of the agent card") });
        }
        Ok(ServerUrl { authority, host, port, prefix: path.trim_end_matches('/').into() })
    }

    /// The path at the server for `rest`, which follows the caller's base URL.
    pub(super) fn path_for(&self, rest: &str) -> Result<String, Error> {
        if !(rest.is_empty() || rest.starts_with('/')) || !stays_below(rest) {
            let message = "the path could escape the URL that is exposed";
            let help = "use a path in UTF-8, without control characters and without `.` or `..`";
            return Err(Error::with_code(Code::Usage, message, help));
        }
        // Clients add a slash to a base that has one, and servers may read `//name` as a host.
        let has_slash = !rest.is_empty() || self.prefix.is_empty();
        let slash = if has_slash { "/" } else { "" };
        Ok(format!("{}{slash}{}", self.prefix, rest.trim_start_matches('/')))
    }

    /// Replaces the exposed path by `base` at the start of `path`.
    fn rebase(&self, path: &str, base: &str) -> Option<String> {
        let path = without_dots(path);
        let rest = path.strip_prefix(&self.prefix)?;
        (rest.is_empty() || rest.starts_with(['/', '?', '#'])).then(|| format!("{base}{rest}"))
    }

    fn is_own_machine(&self, host: &str) -> bool {
        is_local(host) || canonical(host) == canonical(&self.host)
    }

    /// Makes a relative link in the response for `rest` an absolute path, if a client could resolve
    /// it to another place than the server means.
    pub(super) fn anchored(&self, link: &str, rest: &str) -> String {
        let (path, _) = split_query(link);
        let first = path.split(['/', '\\']).next().unwrap_or_default();
        let is_relative = !first.is_empty() && !first.contains(':');
        if is_relative
            && (rest.is_empty() || !stays_below(path))
            && let Ok(own) = self.path_for(rest)
        {
            return format!("{}{link}", own.trim_end_matches(|c| c != '/'));
        }
        link.into()
    }

    /// What a link of the server, such as a `Location`, is for a client at `base`. Returns `None`
    /// if it leads to a place on the server's machine that is not exposed.
    pub(super) fn link_for(&self, link: &str, base: &str) -> Option<String> {
        let plain = link.replace('\t', "");
        let slashes = plain.len() - plain.trim_start_matches(['/', '\\']).len();
        let absolute = if slashes > 1 { format!("http:{plain}") } else { plain };
        match split(&absolute) {
            Some((host, port, path)) if self.is_own_machine(&host) => {
                if port == self.port {
                    self.rebase(path, base)
                } else {
                    None
                }
            }
            None if slashes == 1 => self.rebase(&absolute, base),
            _ => Some(link.into()),
        }
    }

    /// Points the interfaces of `card` at `base`, and removes those that are not reached there.
    ///
    /// A server often names itself by a public name or by the port of its container. So any host
    /// counts as this server, unless some interface has the exposed port.
    pub(super) fn rewrite_card(&self, card: &mut Value, base: &str) -> Result<(), Error> {
        let Some(card) = card.as_object_mut() else { return Ok(()) };
        let named = interface_urls(card);
        let has_port = |url: &str| split(url).is_some_and(|(_, port, _)| port == self.port);
        let needs_port = named.iter().any(|url| has_port(url));
        let rewritten = |url: &Value, binding: &Value| {
            let is_grpc = binding.as_str().is_some_and(|it| it.eq_ignore_ascii_case("grpc"));
            if is_grpc {
                return None;
            }
            let url = url.as_str()?;
            match split(url) {
                Some((.., path)) if !needs_port || has_port(url) => self.rebase(path, base),
                None if url.starts_with('/') => self.rebase(url, base),
                _ => None,
            }
        };
        let mut kept = Vec::new();
        for (list, binding) in INTERFACES {
            let Some(Value::Array(interfaces)) = card.get_mut(list) else { continue };
            interfaces.retain_mut(|interface| {
                let Some(url) = rewritten(&interface["url"], &interface[binding]) else {
                    return false;
                };
                kept.push((url.clone(), interface[binding].clone()));
                interface["url"] = url.into();
                true
            });
        }
        if let Some(url) = card.get("url") {
            let binding = card.get("preferredTransport").unwrap_or(&Value::Null);
            if let Some(url) = rewritten(url, binding) {
                kept.push((url.clone(), Value::Null));
                card.insert("url".into(), url.into());
            } else if let Some((url, binding)) = kept.first().cloned() {
                card.extend([("url".into(), url.into()), ("preferredTransport".into(), binding)]);
            }
        }
        if kept.is_empty()
            && let Some(first) = named.first()
        {
            let message = format!("the card names {first:?}, and no HTTP interface below {self}");
            let help = "expose a URL that includes the card's interface; gRPC is not forwarded";
            return Err(Error::with_code(Code::Unavailable, message, help));
        }
        for name in ["iconUrl", "documentationUrl"] {
            if let Some(Value::String(link)) = card.get_mut(name)
                && let Some(new) = self.link_for(link, base)
            {
                *link = new;
            }
        }
        // The signatures cover the old addresses, so they would no longer verify.
        card.remove("signatures");
        Ok(())
    }
}

/// The lists of interfaces in the versions 1.0 and 0.3, and the field that names the protocol.
const INTERFACES: [(&str, &str); 2] =
    [("supportedInterfaces", "protocolBinding"), ("additionalInterfaces", "transport")];

fn interface_urls(card: &Map<String, Value>) -> Vec<String> {
    let lists = INTERFACES.iter().filter_map(|(list, _)| card.get(*list)?.as_array());
    let urls = lists.flatten().map(|interface| &interface["url"]).chain(card.get("url"));
    urls.filter_map(Value::as_str).map(String::from).collect()
}
