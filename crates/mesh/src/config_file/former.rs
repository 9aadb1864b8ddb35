//! Reads configurations written for release 5034089. If the current reader refuses a configuration,
//! it is translated and read again. The translation is used if it has a removed key or value, or if
//! that release has used the data folder. Otherwise the original errors are returned.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use knhk_mesh_core::identity::NodeId;
use serde_json::{Value, json};

use super::diagnostics::{Diagnostic, Origin};
use super::keys::{self, Key};
use super::layers::Files;
use super::report::{Note, Row};
use super::sections::NodeConfig;
use super::tree::Tree;
use super::values::{Admission, Dashboard, Transport};
use super::{FlagValue, read, rules};
use crate::start::legacy::{self, Former, OldFolder, TokenSource};
use crate::start::{JoinError, MeshBuilder};
use crate::storage::backup::{self, RestoreError, Summary, Trust};

const TOKEN_VARIABLE: &str = "KNHK_MESH_TOKEN";
const ADMISSION: &str = "mesh.admission";
const ALLOWLIST: &str = "mesh.allowlist";
const TOKEN_FILE: &str = "node.token_file";
const BY_INVITATION: &str = "still in force, and replaced by invitations: `mesh.admission: pass`, \
                             `knhk-mesh invite` and `knhk-mesh join` (docs/UPGRADING-OLDER.md)";
const FIXED_CAPACITY: &str = "replaced by a fixed quota for each node: 16,384 values of up to 1 \
                              KiB and 256 of up to 64,000 bytes. It is read to recognise the data, \
                              tokens and certificates of the prototype (before 0.1.0)";
/// The removed keys, and what replaces them.
const REMOVED: [(&str, &str); 6] = [
    (ALLOWLIST, BY_INVITATION),
    (TOKEN_FILE, BY_INVITATION),
    (
        "mesh.committee",
        "replaced by the operator's key (`mesh.admission_key`), which alone signs `knhk-mesh \
         deny`, and by the voters, which decide `knhk-mesh claim`. Its denials stay in force",
    ),
    ("mesh.max_slots", FIXED_CAPACITY),
    ("mesh.max_payload", FIXED_CAPACITY),
    (
        "mesh.max_authors",
        "replaced by admission, which limits who writes: `knhk-mesh invite`. It is read to \
         recognise the data, tokens and certificates of the prototype (before 0.1.0)",
    ),
];

static REMOVED_KEYS: LazyLock<Vec<Key>> =
    LazyLock::new(|| REMOVED.iter().map(|(path, by)| Key::removed(path, by)).collect());

/// The parts of a configuration that only release 5034089 defines.
#[derive(Clone, Debug, Default)]
pub(super) struct LegacyKeys {
    settings: Former,
    /// The removed keys and values, by path.
    written: BTreeMap<&'static str, (Value, Origin)>,
    /// Settings that had no effect in that release and are invalid now.
    ignored: Vec<Note>,
}

/// Tries to read, as one of release 5034089, a configuration that was refused for `problems`.
#[inline]
pub(super) fn read(
    files: &Files,
    flags: &[FlagValue],
    mut environment: Vec<(String, String)>,
    problems: Vec<Diagnostic>,
) -> Result<NodeConfig, Vec<Diagnostic>> {
    let text = &files.text;
    let (Ok(places), Some(mut tree)) = (read::places(text), Tree::parse(text)) else {
        return Err(problems);
    };
    let origins: BTreeMap<String, Origin> =
        places.into_iter().map(|(path, place)| (path, Origin::File(place))).collect();
    let origin = |path: &str| origins.get(path).cloned().unwrap_or(Origin::Default);
    let mut former = LegacyKeys::default();
    tree.retain("", &mut |path, value| former.translate(path, value, &origin(path)));
    let token = environment.iter().position(|(name, _)| name == TOKEN_VARIABLE);
    let token = token.map(|at| environment.remove(at).1).filter(|text| !text.is_empty());
    environment.retain_mut(|(name, text)| former.translate_variable(name, text));

    let mut reader = read::Reader::default();
    reader.file(&tree.to_string());
    reader.config.origins = origins.clone();
    files.extend(&mut reader);
    reader.environment(environment);
    reader.flags(flags);
    let read::Reader { mut config, problems: mut left } = reader;
    if former.written.is_empty() && !config.is_from_5034089() {
        return Err(problems);
    }
    for problem in left.iter_mut().filter(|problem| problem.origin.place().is_some()) {
        // The location refers to the translated text, so take that of the original error.
        let same = problems.iter().find(|first| first.message == problem.message);
        problem.origin = same.map_or(Origin::Default, |first| first.origin.clone());
    }
    if left.is_empty() {
        former.drop_what_had_no_effect(&mut config);
        config.fill();
        left = rules::check(&config);
        left.extend(former.complete(&config, token));
    }
    if former.settings.restricts() {
        // Code that only looks at `mesh.admission` must not mistake this for an open mesh.
        config.mesh.admission = Admission::Pass;
    }
    config.former = former;
    if left.is_empty() { Ok(config) } else { Err(left) }
}

impl LegacyKeys {
    /// Translates `value` to its current form. Returns false if the key must be hidden from the
    /// current reader.
    fn translate(&mut self, path: &str, value: &mut Tree, origin: &Origin) -> bool {
        if path.rsplit('.').next().is_some_and(|name| name.starts_with("x-")) {
            return false;
        }
        if let Some((path, _)) = REMOVED.iter().find(|(removed, _)| *removed == path) {
            self.written.insert(path, (value.to_json(), origin.clone()));
            return false;
        }
        let word = value.text().unwrap_or_default().to_ascii_lowercase();
        let (path, current) = match (path, word.as_str(), &mut *value) {
            (ADMISSION, "allowlist" | "token", _) => (ADMISSION, "open"),
            ("partition.mode", "quorum_only", _) => ("partition.mode", "available"),
            ("node.advertise", _, Tree::Text(_))
            | ("observability.otel_endpoints", _, Tree::Map(_))
                if origin.place().is_some() =>
            {
                *value = Tree::List(vec![value.clone()]);
                return true;
            }
            ("observability.dashboards", _, Tree::List(names)) => {
                let is_known = |name: &Tree| serde_json::from_value::<Dashboard>(name.to_json());
                names.retain(|name| is_known(name).is_ok());
                return true;
            }
            _ => {
                // A later layer overrides a removed value. That release also matched enum values
                // case-insensitively.
                self.written.remove(path);
                let words = keys::find(path).map(Key::words).unwrap_or_default();
                let same = words.into_iter().find(|known| known.eq_ignore_ascii_case(&word));
                if let (Some(same), Tree::Text(text)) = (same, value) {
                    *text = same;
                }
                return true;
            }
        };
        self.written.insert(path, (word.into(), origin.clone()));
        *value = Tree::Text(current.into());
        true
    }

    fn translate_variable(&mut self, name: &str, text: &mut String) -> bool {
        let mut known = keys::all().iter().chain(REMOVED_KEYS.iter());
        let key = known.find(|key| key.variable().as_deref() == Some(name));
        let Some(key) = key else { return true };
        let mut value = Tree::Text(std::mem::take(text));
        let keep = self.translate(&key.path, &mut value, &Origin::Environment(name.into()));
        *text = value.text().unwrap_or_default().into();
        keep
    }

    fn drop_what_had_no_effect(&mut self, config: &mut NodeConfig) {
        let mut ignore = |config: &mut NodeConfig, path: &str, why: &str| {
            if let Some(origin) = config.origins.remove(path) {
                let message = format!("ignored, as in the prototype: {why}");
                self.ignored.push(Note { path: Some(path.into()), origin, message });
            }
        };
        if config.network.transport == Transport::Tcp {
            ignore(config, "network.cert_rotation_hours", "TCP has no TLS key");
            ignore(config, "security.key_rotation_hours", "TCP has no TLS key");
        }
        if config.observability.collectors().any(|url| url.starts_with("https://")) {
            config.observability.otel_endpoint = None;
            config.observability.otel_endpoints.clear();
            let why = "if the file has keys of the prototype, OTEL_EXPORTER_OTLP_ENDPOINT has to \
                       name a collector with TLS";
            ignore(config, "observability.otel_endpoint", why);
            ignore(config, "observability.otel_endpoints", why);
        }
    }

    /// Builds the settings from the removed keys, and returns their errors.
    fn complete(&mut self, config: &NodeConfig, token: Option<String>) -> Vec<Diagnostic> {
        let mut wrong: Vec<(&str, String)> = Vec::new();
        let value = |path: &str| self.written.get(path).map(|(value, _)| value);
        let mut number = |path, min: u32, max: u32, default: u32| {
            let read = value(path).map_or(Some(default), |value| value.as_str()?.parse().ok());
            read.filter(|number| (min..=max).contains(number)).unwrap_or_else(|| {
                wrong.push((path, format!("`{path}` takes a whole number from {min} to {max}")));
                default
            })
        };
        let limits = &mut self.settings.limits;
        limits.max_slots = number("mesh.max_slots", 17, 65_000, limits.max_slots.into()) as u16;
        limits.max_payload =
            number("mesh.max_payload", 64, 16_384, limits.max_payload.into()) as u16;
        limits.max_authors = number("mesh.max_authors", 1, 1 << 20, limits.max_authors);
        let [committee, allowlist] = ["mesh.committee", ALLOWLIST].map(|path| {
            let ids = node_ids(value(path)?).filter(|ids| !ids.is_empty());
            wrong.extend(
                ids.is_none().then(|| (path, format!("`{path}` takes a list of node ids"))),
            );
            ids
        });
        self.settings.committee = committee.unwrap_or_default();
        if !matches!(self.settings.committee.len(), 0 | 4 | 7 | 10 | 13 | 16) {
            wrong.push(("mesh.committee", "a committee has 4, 7, 10, 13 or 16 members".into()));
        }

        let admission = value(ADMISSION).and_then(Value::as_str);
        for (path, needs) in [(ALLOWLIST, "allowlist"), (TOKEN_FILE, "token")] {
            if value(path).is_some() && admission != Some(needs) {
                wrong.push((path, format!("`{path}` needs `mesh.admission: {needs}`")));
            }
        }
        let mut needs = |has: bool, what: &str| {
            let message = format!("admission by {} needs {what}", admission.unwrap_or_default());
            wrong.extend((!has).then_some((ADMISSION, message)));
        };
        if admission == Some("allowlist") {
            needs(value(ALLOWLIST).is_some(), "`mesh.allowlist`");
            self.settings.listed = Some(allowlist.into_iter().flatten().collect());
        } else if admission == Some("token") {
            needs(config.mesh.admission_key.is_some(), "`mesh.admission_key`");
            needs(config.network.transport == Transport::Quic, "QUIC");
            let file = value(TOKEN_FILE).and_then(Value::as_str).map(Into::into);
            self.settings.token = Some(TokenSource { text: token, file });
        }
        let problem = |(path, message): (&str, String)| {
            let origin = self.written.get(path).map_or(Origin::Default, |(_, at)| at.clone());
            let help = format!("it belongs to the prototype (before 0.1.0), {}", replacement(path));
            Diagnostic { code: "wrong_value", origin, message, help }
        };
        wrong.into_iter().map(problem).collect()
    }

    /// Inserts the removed keys and values into `rows`.
    pub(super) fn show(&self, rows: &mut Vec<Row>) {
        for (path, (value, origin)) in &self.written {
            if let Some(row) = rows.iter_mut().find(|row| row.path == *path) {
                row.value = value.clone();
            } else if let Some(key) = REMOVED_KEYS.iter().find(|key| key.path == *path) {
                let section = |path: &str| path.split('.').next().map(str::to_owned);
                let last = rows.iter().rposition(|row| section(&row.path) == section(path));
                let number = value.as_str().and_then(|text| text.parse::<u32>().ok());
                let value = match node_ids(value) {
                    Some(ids) => ids.iter().map(ToString::to_string).collect(),
                    None => number.map_or_else(|| value.clone(), |number| json!(number)),
                };
                let row = Row { path: key.path.clone(), key, value, origin: origin.clone() };
                rows.insert(last.map_or(rows.len(), |last| last + 1), row);
            }
        }
    }
}

fn replacement(path: &str) -> &'static str {
    match REMOVED.iter().find(|(removed, _)| *removed == path) {
        Some((_, by)) => by,
        None if path == ADMISSION => BY_INVITATION,
        None => "replaced by `available`: claims need a majority in every mode",
    }
}

/// Parses node ids from a YAML list, or from a comma-separated variable.
fn node_ids(value: &Value) -> Option<Vec<NodeId>> {
    match value {
        Value::Array(ids) => ids.iter().map(|id| id.as_str()?.parse().ok()).collect(),
        text => text.as_str()?.split(',').map(|id| id.trim().parse().ok()).collect(),
    }
}

/// # Release 5034089
impl NodeConfig {
    /// Whether release 5034089 has used the data folder. Without `mesh.admission`, such a node
    /// needs no membership on loopback, as before. Blocks on the disk.
    #[must_use]
    pub fn is_from_5034089(&self) -> bool {
        self.node.data_dir.as_deref().is_some_and(legacy::has_used)
    }

    /// The keys and values of release 5034089 in this configuration, and what replaces them.
    #[must_use]
    pub fn replaced(&self) -> Vec<Note> {
        let note = |(path, (_, origin)): (&&str, &(Value, Origin))| Note {
            path: Some((*path).into()),
            origin: origin.clone(),
            message: replacement(path).into(),
        };
        self.former.written.iter().map(note).chain(self.former.ignored.clone()).collect()
    }

    /// Checks what release 5034089 left in the data folder of `node` (`None`: any node), and
    /// returns whether the next start is going to upgrade the records. Changes nothing.
    ///
    /// # Errors
    /// The [`JoinError`] that a start would return.
    pub fn check_upgrade(&self, node: Option<NodeId>) -> Result<bool, JoinError> {
        let mut builder: MeshBuilder = self.builder_without_warnings()?;
        Ok(OldFolder::read(&mut builder, node)?.is_pending())
    }

    /// Restores a backup like [`backup::restore`], for the mesh of this configuration. The mesh id
    /// in a backup of release 5034089 is checked as well.
    ///
    /// # Errors
    /// Fails if the backup is damaged or of another node or mesh, if the folder has a store
    /// already, or if it cannot be written.
    pub fn restore(
        &self,
        from: &Path,
        folder: &Path,
        node: NodeId,
        trust: Trust,
    ) -> Result<Summary, RestoreError> {
        let genesis = self.core_config().genesis;
        // A member may have brought its records from any mesh.
        let former = self.membership().is_none().then(|| self.former().mesh_id(&genesis, folder));
        backup::restore_for(from, folder, node, (genesis.mesh_id(), former), trust)
    }

    pub(super) fn former(&self) -> Former {
        let settings = self.former.settings.clone();
        match self.mesh.admission {
            Admission::Pass => settings,
            // The caller has changed `mesh.admission` since the file was read.
            Admission::User | Admission::Open | Admission::Ca => {
                Former { listed: None, token: None, ..settings }
            }
        }
    }
}
