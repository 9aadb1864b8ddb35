//! The file `node.yaml` in the data folder, which stores the node's options, so that a bare `up`
//! starts the same node again. Both the node and its user write it.
//!
//! A manual edit breaks the file's checksum just as corruption does, and corruption matters:
//! without `bind`, for example, the node would listen on all interfaces. The modification time
//! tells them apart. The node sets its nanoseconds to a fixed value, which an editor replaces and a
//! failing disk does not. A copy gets a new time too, so in that case the kind of change decides.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knhk_mesh::config_file::edit;
use knhk_mesh::data_folder::Finding;
use knhk_mesh::storage::text_file::{self, Condition};

use crate::failure::{Failure, Local};

const FILE: &str = "node.yaml";
/// The nanoseconds of the modification time, as long as the node was the last to write the file.
const MTIME_NANOS: u32 = 123_456_700;
const HEADING: &str = "# The configuration of this node. `knhk-mesh up` and `join` write their \
    options here, and keep\n# whatever you add. `knhk-mesh config check` checks it.\n";
/// The heading of release dbad84a2, in which the port was always chosen automatically.
const FORMER_HEADING: &str = "# The options of `knhk-mesh up` or `join`. New ones replace them.\n";

/// What to do about a change that may be damage.
pub(crate) const IF_CHANGED: &str = "if you changed it, ignore this. Otherwise the file is \
                                     damaged: correct it, or give the options to `knhk-mesh up` \
                                     again";

const IF_DAMAGED: &str = "move it away, and give --name, --bind and --region and its other options \
    to `knhk-mesh up` as at the first start. If you made this change yourself, remove the lines \
    that begin with `# knhk-mesh format` and `# end, check`";

/// The path of the file in `folder`.
pub(crate) fn path(folder: &Path) -> PathBuf {
    folder.join(FILE)
}

/// The file in `folder`, if there is one.
pub(crate) fn find(folder: &Path) -> Option<PathBuf> {
    Some(path(folder)).filter(|file| file.exists())
}

/// Checks `file`. Returns a warning if it has a change that could be either an edit or corruption.
///
/// # Errors
/// It is damaged, or a newer release wrote it.
pub(crate) fn check(file: &Path) -> Result<Option<String>, Failure> {
    // Loading the file reports why it cannot be read.
    let Ok(bytes) = text_file::read_bytes(file, text_file::MAX_BYTES) else { return Ok(None) };
    let name = file.display();
    let warning = |what| Ok(Some(format!("{name} was changed since the node wrote it: {what}")));
    let damage = |what| (format!("{name} is damaged: {what}"), IF_DAMAGED.into());
    let (message, help) = match text_file::condition(&bytes) {
        Condition::Intact => return Ok(None),
        Condition::Newer(found) => {
            let newer = Finding::newer(file, found.into(), text_file::FORMAT.into());
            (newer.problem, newer.advice)
        }
        _ if is_untouched(file) => damage("it has changed, although nobody has written to it"),
        Condition::Cut if is_complete(&bytes) => return warning("its last line is missing"),
        Condition::Cut => damage("its end is missing"),
        Condition::Flipped => match text_file::flipped_byte(&bytes) {
            // A line break that has become another character lets a comment swallow a key.
            Some((at, was)) if was != b'\n' && is_in_comment(&bytes, at) => return Ok(None),
            Some((at, was)) if bytes[at].is_ascii_alphanumeric() && was.is_ascii_alphanumeric() => {
                return warning("one character differs");
            }
            _ => damage("one bit differs"),
        },
        _ => return Ok(None),
    };
    Err(Failure::new(Local::BadConfiguration, &message, &help))
}

/// Checks a configuration that was named, if it is the file of a data folder.
pub(crate) fn refuse_if_damaged(file: Option<&Path>) -> Result<(), Failure> {
    file.filter(|file| file.ends_with(FILE)).map(check).transpose().map(drop)
}

fn is_untouched(file: &Path) -> bool {
    let time = file.metadata().and_then(|file| file.modified()).ok();
    let time = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    time.is_some_and(|time| time.subsec_nanos() == MTIME_NANOS)
}

/// Whether a file without its last line ends with a whole line, and says where the node listens.
fn is_complete(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let has = |path: &str| edit::get(&edit::join_sections(&text), path).is_some();
    let has_address = has("node.bind") || has("network.port");
    text.ends_with('\n') && (has("extends") || has("node.name") && has_address)
}

fn is_in_comment(bytes: &[u8], at: usize) -> bool {
    let before = bytes[..at].rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    before.starts_with(b"#") || before.windows(2).any(|two| two == b" #")
}

/// The text of the file in `folder`, or of a new one.
pub(super) fn read(folder: &Path) -> io::Result<String> {
    match text_file::read(path(folder)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(HEADING.into()),
        text => text.map(|text| edit::join_sections(&normalize_line_endings(&text))),
    }
}

/// Removes a byte order mark. YAML also ends a line at a lone carriage return, and the functions
/// that change the text do not.
fn normalize_line_endings(text: &str) -> String {
    let parts = text_file::without_bom(text).split("\r\n");
    parts.map(|part| part.replace('\r', "\n")).collect::<Vec<_>>().join("\r\n")
}

/// Marks the port in a file of release dbad84a2 as chosen automatically.
pub(crate) fn upgraded(text: &str) -> String {
    if !text.contains(FORMER_HEADING) {
        return text.into();
    }
    let text = text.replace(FORMER_HEADING, HEADING);
    let port = edit::get(&text, "network.port").and_then(|port| port.as_str()?.parse::<u16>().ok());
    port.map(|port| edit::set_automatic(&text, "network.port", &port.into())).unwrap_or(text)
}

/// Writes `text` to the file in `folder`, with a new checksum.
pub(super) fn write(folder: &Path, text: &str) -> io::Result<()> {
    // If the file is a symbolic link, its target is written.
    let file = path(folder).canonicalize().unwrap_or_else(|_| path(folder));
    let content = text_file::content(text);
    let old = text_file::read(&file).unwrap_or_default();
    let is_same = text_file::content(&old) == content;
    if is_same && is_untouched(&file) {
        return Ok(());
    }
    let written = text_file::write(&file, &content);
    if written.is_ok() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let time = UNIX_EPOCH + Duration::new(now.as_secs().saturating_sub(1), MTIME_NANOS);
        // Without the time, the file is treated like a copy.
        let _ = File::open(&file).and_then(|file| file.set_modified(time));
    }
    // A failed write does not matter if only the checksum would change: the file may be read-only.
    if is_same { Ok(()) } else { written }
}
