//! The configuration of a node: a YAML file, environment variables and flags become one checked
//! [`NodeConfig`], which makes a [`MeshBuilder`](crate::MeshBuilder).
//!
//! This module needs the feature `config-file`.
//!
//! ```
//! use knhk_mesh::config_file;
//! let refused = config_file::parse("mesh.yaml", "gossip:\n  fanout: 0\n", &[], []).unwrap_err();
//! assert!(refused.to_string().contains("mesh.yaml:2:11"));
//! let config = config_file::parse("mesh.yaml", "gossip:\n  fanout: 7\n", &[], []).unwrap();
//! assert_eq!(config.core_config().fanout, 7);
//! ```

mod backup;
mod described;
mod diagnostics;
pub mod edit;
mod former;
pub mod keys;
mod layers;
mod options;
mod reach;
mod read;
mod report;
mod rules;
pub mod sections;
mod tree;
pub mod values;

use std::path::Path;

pub use diagnostics::{Diagnostic, Diagnostics, Origin};
pub use report::{Note, Reload, Row};
pub use sections::NodeConfig;
pub use values::{Admission, Detect, Mode, Topology, Transport};

/// A value that a flag gives to a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlagValue {
    /// The path of the key, such as `node.bind`.
    pub key: &'static str,
    /// The name of the flag, such as `--bind`.
    pub flag: String,
    /// The value; the items of a list are separated by commas.
    pub text: String,
}

impl FlagValue {
    /// The value `text` that `flag` gives to `key`.
    #[must_use]
    pub fn new(key: &'static str, flag: &str, text: impl Into<String>) -> Self {
        FlagValue { key, flag: flag.into(), text: text.into() }
    }
}

/// Reads the file at `path`, if there is one. Values in `environment`, which is usually
/// `std::env::vars()`, replace those of the file, and `flags` replace both.
///
/// # Errors
/// All problems of the file, the variables and the flags.
pub fn load(
    path: Option<&Path>,
    flags: &[FlagValue],
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<NodeConfig, Diagnostics> {
    let Some(path) = path else { return combine(None, flags, environment) };
    let file = path.display().to_string();
    let text = crate::fs::text_file::read(path).map_err(|error| {
        let problem = Diagnostic {
            code: "unreadable",
            origin: Origin::Default,
            message: format!("cannot read the configuration: {error}"),
            help: "give the path of a text file in UTF-8 that this user may read".into(),
        };
        Diagnostics { file: file.clone(), text: String::new(), list: vec![problem] }
    })?;
    combine(Some((&file, &text)), flags, environment)
}

/// Does the same as [`load`] with the text of a file called `name`. If it has the key `extends`,
/// that file is read from the disk.
///
/// # Errors
/// All problems of the text, the variables and the flags.
pub fn parse(
    name: &str,
    text: &str,
    flags: &[FlagValue],
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<NodeConfig, Diagnostics> {
    combine(Some((name, text)), flags, environment)
}

fn combine(
    file: Option<(&str, &str)>,
    flags: &[FlagValue],
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<NodeConfig, Diagnostics> {
    let (name, text) = file.unwrap_or(("-", ""));
    let files = layers::Files::read(name, text)?;
    let mut reader = read::Reader::default();
    reader.file(&files.text);
    files.extend(&mut reader);
    let is_ours = |(name, _): &(String, String)| name.starts_with(keys::PREFIX);
    let environment: Vec<_> = environment.into_iter().filter(is_ours).collect();
    reader.environment(environment.clone());
    reader.flags(flags);
    let read::Reader { mut config, problems: mut list } = reader;
    if list.is_empty() {
        config.fill();
        list = rules::check(&config);
    }
    let read =
        if list.is_empty() { Ok(config) } else { former::read(&files, flags, environment, list) };
    match read {
        Ok(mut config) => {
            files.record_origin_files(&mut config);
            Ok(NodeConfig { file: file.map(|(name, _)| name.into()), ..config })
        }
        Err(list) => Err(files.refuse(list)),
    }
}
