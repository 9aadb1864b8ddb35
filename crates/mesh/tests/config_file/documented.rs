//! docs/reference/configuration.md lists the keys as they are in the code. `UPDATE_EXPECTED=1`
//! writes the
//! list.

use knhk_mesh::config_file::keys::{self, Key};

const BEGIN: &str = "<!-- keys -->\n";
const END: &str = "<!-- /keys -->\n";
const HEADER: &str = "| key | meaning | allowed | default |\n|---|---|---|---|\n";

fn row(key: &Key) -> String {
    let mut meaning = key.meaning();
    if !key.only_in().is_empty() {
        meaning.push_str(&format!(" Only in {}.", key.only_in().join(" and ")));
    }
    if key.reloads() {
        meaning.push_str(" *Reloads.*");
    }
    let default = key.default();
    let default = default.as_str().map_or_else(|| default.to_string(), str::to_owned);
    let default = if ["null", "[]", ""].contains(&default.as_str()) { "-" } else { &default };
    format!("| `{}` | {meaning} | {} | {default} |\n", key.path, key.allowed())
}

#[test]
fn the_documentation_lists_every_key_as_it_is() {
    let path = format!("{}/../../docs/reference/configuration.md", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).unwrap();
    let (before, rest) = text.split_once(BEGIN).unwrap();
    let (listed, after) = rest.split_once(END).unwrap();
    let rows: String = keys::all().iter().map(row).collect();
    let wanted = format!("{HEADER}{rows}");
    if std::env::var_os("UPDATE_EXPECTED").is_some() {
        std::fs::write(&path, format!("{before}{BEGIN}{wanted}{END}{after}")).unwrap();
        return;
    }
    assert_eq!(listed, wanted);
}

#[test]
fn the_example_of_the_documentation_is_right() {
    let path = format!("{}/../../docs/reference/configuration.md", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).unwrap();
    let (_, rest) = text.split_once("```yaml\n").unwrap();
    let (example, _) = rest.split_once("```").unwrap();
    assert!(super::right(example).check_runnable().is_ok());
}
