//! What is refused, and how it is reported. Each case in `refused/` is a name, a file, and the
//! exact text of its problems. `UPDATE_EXPECTED=1` writes the texts; read the difference before it
//! is committed.

use knhk_mesh::config_file;
use proptest::prelude::*;

use super::{TOPOLOGIES, shipped};

#[test]
fn each_problem_is_reported_with_its_line_and_a_remedy() {
    let folder = format!("{}/tests/config_file/refused", env!("CARGO_MANIFEST_DIR"));
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let text = std::fs::read_to_string(&path).unwrap();
        let mut told = String::new();
        for case in text.split("#### ").skip(1) {
            let (name, rest) = case.split_once('\n').unwrap();
            let (file, _) = rest.split_once("####\n").unwrap();
            let refused = config_file::parse(name, file, &[], []).expect_err(name);
            assert!(refused.list.iter().all(|one| !one.help.is_empty()), "{refused}");
            told.push_str(&format!("#### {name}\n{file}####\n{refused}\n"));
        }
        if std::env::var_os("UPDATE_EXPECTED").is_some() {
            std::fs::write(&path, &told).unwrap();
        } else {
            assert_eq!(text, told);
        }
    }
}

#[test]
fn a_file_that_cannot_be_read_is_reported_with_its_name() {
    for name in ["no/such.yaml", "/"] {
        let refused = config_file::load(Some(name.as_ref()), &[], []).unwrap_err();
        assert!(refused.to_string().contains(name) && refused.list[0].code == "unreadable");
    }
}

#[test]
fn a_small_file_cannot_unfold_to_any_size() {
    let mut bomb = "gossip: &a0 [1, 1, 1, 1, 1, 1, 1, 1, 1, 1]\n".to_owned();
    for i in 1..20 {
        let names = vec![format!("*a{}", i - 1); 10].join(", ");
        bomb.push_str(&format!("a{i}: &a{i} [{names}]\n"));
    }
    let deep = format!("gossip: {}\n", "[".repeat(100_000));
    for text in [bomb, deep] {
        assert_eq!(super::wrong(&text).list.len(), 1);
    }
}

proptest! {
    #[test]
    fn any_text_is_read_without_a_panic(
        text in "[a-z_:\\- \\n\\[\\]{}\"'#*&!|>%@0-9,.\\t]{0,200}",
    ) {
        let _ = config_file::parse("any", &text, &[], []);
    }

    /// A file with one changed line is valid, or each error is at a place inside the file.
    #[test]
    fn an_error_in_a_valid_file_is_reported_at_a_place_inside_it(
        file in 0usize..4, line in any::<prop::sample::Index>(),
        slip in "[ -~\\t]{0,12}", at in any::<prop::sample::Index>(), replaces: bool,
    ) {
        let text = shipped(TOPOLOGIES[file]);
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        let line = line.index(lines.len());
        if replaces {
            lines[line] = slip;
        } else {
            let at = at.index(lines[line].len() + 1);
            if lines[line].is_char_boundary(at) {
                lines[line].insert_str(at, &slip);
            }
        }
        let text = lines.join("\n");
        if let Err(refused) = config_file::parse("slip", &text, &[], []) {
            prop_assert!(!refused.list.is_empty());
            for one in &refused.list {
                let last = text.lines().count() as u64 + 1;
                prop_assert!(one.origin.place().is_none_or(|(line, _)| (1..=last).contains(&line)));
                prop_assert!(!one.help.is_empty() && !refused.to_string().is_empty());
            }
        }
    }
}
