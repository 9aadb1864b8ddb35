//! Finds the files that a patch of Codex changes. The patch may be part of a shell command, which
//! may change its folder first.

use std::path::{Path, PathBuf};

const BEGIN: &str = "*** Begin Patch";
const END: &str = "*** End Patch";
/// The lines that name a file.
const HEADERS: [&str; 4] =
    ["*** Add File: ", "*** Update File: ", "*** Delete File: ", "*** Move to: "];
/// The words that may stand before a command.
const KEYWORDS: [&str; 6] = ["{", "if", "then", "else", "do", "command"];

/// A path from the folder in which the command starts, or `None` if only a shell can tell.
type Place = Option<PathBuf>;

#[derive(Default)]
struct Shell {
    folder: Place,
    /// The folders to which `)` and `popd` return.
    outer: Vec<Place>,
    /// The folder of an `apply_patch` whose patch is still to come.
    applying_in: Option<Place>,
    /// The files of a patch whose `apply_patch` is still to come.
    named: Vec<PathBuf>,
    files: Vec<Place>,
}

pub(super) fn files(command: &str) -> Vec<Place> {
    let mut shell = Shell { folder: Some(PathBuf::new()), ..Shell::default() };
    let mut is_in_patch = false;
    for mut line in command.lines() {
        if let Some(rest) = line.strip_prefix(END) {
            (is_in_patch, line) = (false, rest.trim_start_matches(['\'', '"']));
            shell.apply();
        }
        if !is_in_patch {
            is_in_patch = line.contains(BEGIN);
            shell.read(line.split(BEGIN).next().unwrap_or_default());
        } else {
            let file = HEADERS.iter().find_map(|header| line.trim().strip_prefix(header));
            shell.named.extend(file.map(PathBuf::from));
        }
    }
    shell.applying_in.get_or_insert(shell.folder.clone());
    shell.apply();
    shell.files
}

fn join(folder: Option<&Path>, path: &Path) -> Place {
    if path.is_absolute() { Some(path.into()) } else { Some(folder?.join(path)) }
}

impl Shell {
    /// Splits a line into its commands.
    fn read(&mut self, line: &str) {
        let (mut start, mut quote, mut is_escaped) = (0, None, false);
        for (at, character) in line.char_indices() {
            match (character, quote) {
                _ if is_escaped => is_escaped = false,
                ('\\', None | Some('"')) => is_escaped = true,
                ('\'' | '"', None) => quote = Some(character),
                (_, Some(open)) if open == character => quote = None,
                (';' | '&' | '|' | '(' | ')' | '<' | '>', None) => {
                    self.run(&line[start..at]);
                    start = at + 1;
                    match character {
                        '(' => self.outer.push(self.folder.clone()),
                        ')' => self.go_back(),
                        _ => {}
                    }
                }
                _ => {}
            }
        }
        self.run(&line[start..]);
    }

    fn run(&mut self, command: &str) {
        let mut words = shlex::Shlex::new(command).skip_while(|it| KEYWORDS.contains(&it.as_str()));
        match words.next().as_deref() {
            Some(program @ ("cd" | "pushd")) => {
                if program == "pushd" {
                    self.outer.push(self.folder.clone());
                }
                let target = words.find(|word| !word.starts_with('-'));
                let target = target.filter(|word| !word.contains(['$', '`', '~', '*', '?']));
                self.folder = target.and_then(|it| join(self.folder.as_deref(), it.as_ref()));
            }
            Some("popd") => self.go_back(),
            Some("apply_patch" | "applypatch") => {
                self.applying_in = Some(self.folder.clone());
                self.apply();
            }
            _ => {}
        }
    }

    fn go_back(&mut self) {
        self.folder = self.outer.pop().flatten();
    }

    /// Notes the files, once both a patch and its `apply_patch` have been read.
    fn apply(&mut self) {
        if !self.named.is_empty()
            && let Some(folder) = self.applying_in.take()
        {
            self.files.extend(self.named.drain(..).map(|file| join(folder.as_deref(), &file)));
        }
    }
}
