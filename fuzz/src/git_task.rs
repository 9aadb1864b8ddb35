//! The body and the result of a git task, and the name of its branch.

// The command line has no library, so this includes its source.
#[allow(dead_code)]
#[path = "../../crates/cli/src/git/format.rs"]
mod format;

use format::{GitResult, GitTask, branch};

fn assert_is_hash(text: &str) {
    assert!([40, 64].contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit()));
}

/// Reads `input` as an id, a body and a result. Returns whether it is a body or a result.
pub fn run(input: &[u8]) -> bool {
    let name = branch("q", &String::from_utf8_lossy(input));
    assert!(name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./%".contains(&byte)));
    assert_eq!(name.matches('/').count(), 2);
    assert!(!name.contains("..") && !name.contains("/."));
    assert!(!name.ends_with('.') && name.strip_suffix(".lock").is_none());

    let task = GitTask::parse(input).inspect(|task| {
        assert_is_hash(&task.base);
        task.prompt_hash.iter().for_each(|hash| assert_is_hash(hash));
        assert_eq!(GitTask::parse(&task.encode()).map(|again| again.encode()), Some(task.encode()));
        assert!(GitTask::new(&task.prompt, &task.base, task.may_ask).encode().len() <= 4_096);
    });
    let result = GitResult::decode(input).inspect(|(header, bundle)| {
        assert_is_hash(&header.start);
        assert_is_hash(&header.commit);
        let end = input.len() - bundle.len();
        let diff = &input[end - header.diff_bytes..end];
        let encoded = header.encode(diff, bundle);
        let again = GitResult::decode(&encoded).map(|(header, rest)| header.encode(diff, rest));
        assert_eq!(again, Some(encoded));
    });
    task.is_some() || result.is_some()
}
