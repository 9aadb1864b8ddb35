//! The status and headers that a handler adds to its answer: `ETag`, and `Link` for pagination.

use std::fmt::Write as _;
use std::sync::Arc;

use hyper::StatusCode;
use knhk_mesh::{MailId, Version};
use parking_lot::{Mutex, MutexGuard};
use percent_encoding::percent_decode_str;

use super::Route;
use crate::error::Error;

/// The status and the headers of an answer.
#[derive(Debug, Default)]
pub(crate) struct Head {
    pub(crate) status: StatusCode,
    /// Their names are in lower case, and their values are ASCII without line breaks.
    pub(crate) headers: Vec<(&'static str, String)>,
}

/// The [`Head`] that a running handler fills in. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct HeadBuilder(Option<Arc<Mutex<Parts>>>);

#[derive(Default)]
struct Parts {
    head: Head,
    /// The URL of the next page, without the value of `after`.
    next: String,
}

impl HeadBuilder {
    /// Allocates only for routes with pages or ETags.
    pub(super) fn new(route: &Route, query: &[(String, String)]) -> Self {
        let next = route.is_paged.then(|| {
            let others = query.iter().filter(|(name, _)| name != "after" && name != "after_key");
            let mut query = form_urlencoded::Serializer::new(String::new());
            format!(
                "{}?{}",
                route.path,
                query.extend_pairs(others).append_pair("after", "").finish()
            )
        });
        let parts = Parts { head: Head::default(), next: next.unwrap_or_default() };
        HeadBuilder((route.is_paged || route.has_etag()).then(|| Arc::new(Mutex::new(parts))))
    }

    fn parts(&self) -> Option<MutexGuard<'_, Parts>> {
        Some(self.0.as_ref()?.lock())
    }

    pub(super) fn finish(self) -> Head {
        self.parts().map(|mut parts| std::mem::take(&mut parts.head)).unwrap_or_default()
    }

    /// Sets the `ETag` header, and the status 304 if the client already has this version.
    pub(crate) fn set_etag(&self, version: Version, not_modified: bool) {
        let Some(mut parts) = self.parts() else { return };
        parts.head.headers.push(("etag", format!("\"{version}\"")));
        if not_modified {
            parts.head.status = StatusCode::NOT_MODIFIED;
        }
    }

    /// Links to the page after an item of a list that is sorted by keys, and then by numbers.
    pub(crate) fn link_after_key(&self, key: &str, number: u64) {
        let Some(mut parts) = self.parts() else { return };
        let key = form_urlencoded::byte_serialize(key.as_bytes()).collect::<String>();
        let start = parts.next.trim_end_matches("after=");
        let link = format!("<{start}after_key={key}&after={number}>; rel=\"next\"");
        parts.head.headers.push(("link", link));
    }

    /// Returns the page of a list that `limit` and `after` select, and links to the next one.
    /// Without them, this is all of the list in its own order.
    pub(crate) fn page<T, C: Cursor>(
        &self,
        mut items: Vec<T>,
        (limit, after): (usize, Option<&str>),
        cursor: impl Fn(&T) -> C,
    ) -> Result<Vec<T>, Error> {
        if limit == 0 && after.is_none() {
            return Ok(items);
        }
        let after = after.filter(|after| !after.is_empty()).map(C::read).transpose()?;
        items.retain(|item| after.as_ref().is_none_or(|after| cursor(item) > *after));
        items.sort_by_cached_key(&cursor);
        let Some(last) = limit.checked_sub(1).and_then(|at| items.get(at)).map(&cursor) else {
            return Ok(items);
        };
        // A key with values of several types has one cursor, so they stay on one page.
        let end = items.partition_point(|item| cursor(item) <= last);
        if end < items.len()
            && let Some(mut parts) = self.parts()
        {
            let after = form_urlencoded::byte_serialize(last.text().as_bytes()).collect::<String>();
            let link = format!("<{}{after}>; rel=\"next\"", parts.next);
            parts.head.headers.push(("link", link));
        }
        items.truncate(end);
        Ok(items)
    }
}

/// A pagination cursor: the sort key of an item, as used in the parameter `after`.
pub(crate) trait Cursor: Ord + Sized {
    fn read(text: &str) -> Result<Self, Error>;
    fn text(&self) -> String;
}

/// A name is its own cursor, with `%` and bytes that are not UTF-8 percent-encoded.
impl Cursor for Vec<u8> {
    fn read(text: &str) -> Result<Self, Error> {
        Ok(percent_decode_str(text).collect())
    }

    fn text(&self) -> String {
        let mut text = String::new();
        for chunk in self.utf8_chunks() {
            text.push_str(&chunk.valid().replace('%', "%25"));
            // Writing to a `String` cannot fail.
            chunk.invalid().iter().for_each(|byte| _ = write!(text, "%{byte:02X}"));
        }
        text
    }
}

impl Cursor for u64 {
    fn read(text: &str) -> Result<Self, Error> {
        text.parse().map_err(|_| Error::usage(format!("after takes a number, not {text:?}")))
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl Cursor for MailId {
    fn read(text: &str) -> Result<Self, Error> {
        text.parse().map_err(|_| Error::usage(format!("after takes a message id, not {text:?}")))
    }

    fn text(&self) -> String {
        self.to_string()
    }
}
