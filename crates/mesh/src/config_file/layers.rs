//! Files that extend other files.
//!
//! ```text
//!   node.yaml ─extends─> ada.yaml ─extends─> mesh.yaml
//!   a layer              a layer             the base, which is read first
//! ```

use std::path::{Path, PathBuf};

use serde_json::Value;
use serde_saphyr::Location;

use super::diagnostics::{Diagnostic, Diagnostics, Origin, wrong_value};
use super::read::{self, Reader};
use super::sections::NodeConfig;
use super::{edit, keys};
use crate::fs::text_file;

/// The most files that extend each other. This also ends a circle.
const MOST_LAYERS: usize = 8;

/// A file, and the files that extend it.
pub(super) struct Files {
    name: String,
    pub(super) text: String,
    /// The outermost one is first.
    layers: Vec<Layer>,
}

struct Layer {
    name: String,
    text: String,
    places: Vec<(String, Location)>,
    /// The configuration that this file alone describes.
    values: Value,
    extends: PathBuf,
}

impl Files {
    /// Follows the key `extends` from the file `name` to its base.
    pub(super) fn read(name: &str, text: &str) -> Result<Files, Diagnostics> {
        // Whoever appends to a file that a node has written cannot know its sections.
        let is_of_a_node = text_file::format_in(text.trim_start_matches('\u{feff}').as_bytes());
        let text = is_of_a_node.map_or_else(|| text.into(), |_| edit::join_sections(text));
        let mut files = Files { name: name.into(), text, layers: Vec::new() };
        while let Some(layer) = Layer::read(&files.name, &files.text)? {
            let base = Path::new(&layer.name).with_file_name("").join(&layer.extends);
            files.name = base.display().to_string();
            let text = match files.layers.len() < MOST_LAYERS {
                true => std::fs::read_to_string(&base).map_err(|error| error.to_string()),
                false => Err(format!("a circle, or more than {MOST_LAYERS} files extend it")),
            };
            files.text = text.map_err(|why| layer.without_base(&files.name, &why))?;
            files.layers.push(layer);
        }
        Ok(files)
    }

    /// Gives `reader`, which has read the base, the values of the other files.
    pub(super) fn extend(&self, reader: &mut Reader) {
        for layer in self.layers.iter().rev() {
            layer.extend(reader);
        }
    }

    /// Notes in `config` which file has set each key.
    pub(super) fn name_origins(&self, config: &mut NodeConfig) {
        let origins = config.origins.iter().filter(|_| !self.layers.is_empty());
        let files = origins.filter_map(|(path, origin)| {
            let Origin::File(place) = origin else { return None };
            let entry = (path.clone(), *place);
            let layer = self.layers.iter().find(|layer| layer.places.contains(&entry));
            Some((entry.0, layer.map_or(&self.name, |layer| &layer.name).clone()))
        });
        config.files = files.collect();
    }

    /// The problems of the outermost file that has some.
    pub(super) fn refuse(self, mut list: Vec<Diagnostic>) -> Diagnostics {
        let Files { mut name, mut text, layers } = self;
        let has_some = |layer: &Layer| list.iter().any(|problem| layer.has(&problem.origin));
        if let Some(layer) = layers.into_iter().find(has_some) {
            list.retain(|problem| problem.origin.place().is_none() || layer.has(&problem.origin));
            (name, text) = (layer.name, layer.text);
        }
        list.sort_by_key(|problem| (problem.origin.place().is_none(), problem.origin.place()));
        Diagnostics { file: name, text, list }
    }
}

impl Layer {
    /// `None` if the file extends no other one.
    fn read(name: &str, text: &str) -> Result<Option<Layer>, Diagnostics> {
        let places = read::places(text).unwrap_or_default();
        if places.iter().all(|(path, _)| path != "extends") {
            return Ok(None);
        }
        let mut reader = Reader::default();
        reader.file(text);
        let Reader { config, problems: list } = reader;
        if !list.is_empty() {
            return Err(Diagnostics { file: name.into(), text: text.into(), list });
        }
        let values = config.values();
        let layer =
            |extends| Layer { name: name.into(), text: text.into(), places, values, extends };
        Ok(config.extends.map(layer))
    }

    fn has(&self, origin: &Origin) -> bool {
        self.places.iter().any(|(_, place)| *origin == Origin::File(*place))
    }

    fn without_base(&self, base: &str, why: &str) -> Diagnostics {
        let place = self.places.iter().find(|(path, _)| path == "extends");
        let problem = Diagnostic {
            code: "unreadable",
            origin: place.map_or(Origin::Default, |(_, place)| Origin::File(*place)),
            message: format!("cannot read {base}: {why}"),
            help: "put that file back, or correct or remove this line".into(),
        };
        Diagnostics { file: self.name.clone(), text: self.text.clone(), list: vec![problem] }
    }

    fn extend(&self, reader: &mut Reader) {
        for (path, place) in &self.places {
            let origin = Origin::File(*place);
            let key = keys::all().iter().find(|key| key.path == *path);
            // A list is replaced as a whole.
            if key.is_some() || path == "regions" {
                let config = &reader.config;
                let has_port = path == "network.port" && config.is_given("network.port_range");
                if (has_port || config.is_given(path)) && edit::is_automatic(&self.text, path) {
                    continue;
                }
                let value = self.values.pointer(&format!("/{}", path.replace('.', "/")));
                let value = value.cloned().unwrap_or_default();
                let is_allowed = value.is_null() || key.is_none_or(|key| key.allows(&value));
                match config.with(path, value).filter(|_| is_allowed) {
                    Some(config) => reader.config = config,
                    None => reader.problems.push(wrong_value(path, "", origin.clone())),
                }
                let items = format!("{path}[");
                reader.config.origins.retain(|path, _| !path.starts_with(&items));
            }
            reader.config.origins.insert(path.clone(), origin);
        }
    }
}
