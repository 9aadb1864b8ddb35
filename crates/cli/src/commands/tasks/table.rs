//! The tables of `task list`, `task show` and `task workers`.

use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::tasks::Task;

use crate::output::formatting::{line_of, task_state};
use crate::output::table::{
    Column, GAP, MAX_COLUMN_WIDTH, cut_end, cut_start, display_width, in_columns,
};
use crate::output::terminal::escaped;

/// The minimum width of a body and of a result on a narrow terminal.
const MIN_TEXT_WIDTH: usize = 12;
const TITLES: [&str; 7] =
    ["id", "state", "attempts", "author", "worker", "body", "result or error"];

fn width<const N: usize>(rows: &[[String; N]], column: usize) -> usize {
    rows.iter().map(|row| display_width(&row[column])).max().unwrap_or(0)
}

/// Shortens a body. Paths and addresses differ at their ends, and sentences at their starts.
pub(super) fn shortened(body: &str, max_width: usize) -> String {
    let is_sentence = body.contains(' ') && !body.contains('/');
    if is_sentence { cut_end(body, max_width) } else { cut_start(body, max_width) }
}

/// A body or a result in one line. With both `data` and `file`, the data is a preview.
pub(super) fn payload(data: Option<&Data>, file: Option<&str>) -> Option<String> {
    data.map(line_of).or_else(|| file.map(|name| format!("(file {})", escaped(name))))
}

/// Who has signed a task.
pub(super) fn author(task: &Task) -> String {
    let otherwise = if task.rejected.as_deref() == Some("task") { "rejected" } else { "unsigned" };
    // The brackets tell this from a name, which cannot have any.
    task.author.clone().unwrap_or_else(|| format!("({otherwise})"))
}

/// Who made the last attempt.
pub(super) fn worker(task: &Task) -> String {
    let is_unsigned = task.state == "done" && task.result_signed_by.is_none();
    let remark = if is_unsigned { " (unsigned)" } else { "" };
    task.holder.as_ref().map(|holder| format!("{holder}{remark}")).unwrap_or_default()
}

/// Only the waits that need more than time or a worker are named.
fn state(task: &Task) -> String {
    if let Some(holder) = &task.key_holder {
        return format!("waiting for {holder}");
    }
    match task.waits_for.as_deref() {
        Some(what @ ("input" | "throttle" | "subtasks")) => format!("waiting for {what}"),
        Some("signal") => "waiting for a signal".into(),
        _ => task_state(&task.state).into(),
    }
}

fn row(task: &Task) -> [String; 7] {
    let of_wait = task.subtask_questions.first().map(|asked| &asked.question);
    let question = task.question.as_ref().or(of_wait);
    let question = question.map(|text| escaped(&format!("asks: {}", text.trim_end())));
    let error = task.error.as_deref().map(|error| escaped(error.trim_end()));
    let result = payload(task.result.as_ref(), task.result_file.as_deref());
    [
        escaped(&task.id),
        escaped(&state(task)),
        format!("{} of {}", task.attempts, task.max_attempts),
        escaped(&author(task)),
        escaped(&worker(task)),
        payload(task.body.as_ref(), task.body_file.as_deref()).unwrap_or_default(),
        result.or(question).or(error).unwrap_or_default(),
    ]
}

/// A list of tasks that is printed in parts. A column is as wide as its widest cell so far.
pub(super) struct TaskTable {
    /// Only on a terminal, bodies and results are cut.
    terminal_width: Option<usize>,
    widths: [usize; 7],
    has_titles: bool,
}

impl TaskTable {
    pub(super) const fn new(terminal_width: Option<usize>) -> Self {
        TaskTable { terminal_width, widths: [0; 7], has_titles: false }
    }

    /// The lines for the next tasks. The first part begins with the titles.
    pub(super) fn lines(&mut self, tasks: &[Task]) -> String {
        let mut rows = Vec::new();
        let mut are_previews = Vec::new();
        if !self.has_titles {
            rows.push(TITLES.map(String::from));
            are_previews.push(false);
            self.has_titles = true;
        }
        for task in tasks {
            rows.push(row(task));
            are_previews.push(task.body.is_some() && task.body_file.is_some());
        }

        for (column, widest) in self.widths.iter_mut().enumerate() {
            *widest = width(&rows, column).max(*widest);
        }
        let mut widths = self.widths;

        if let Some(terminal_width) = self.terminal_width {
            let [fixed @ .., of_body, of_end] = &mut widths;
            let fixed: usize = fixed.iter().map(|width| width + GAP.len()).sum();
            let free = terminal_width.saturating_sub(fixed + GAP.len()).max(2 * MIN_TEXT_WIDTH);
            // The body and the result get half each, plus what the other does not need.
            *of_body = (free / 2).max(free.saturating_sub(*of_end)).min(*of_body);

            for ([.., body, end], is_preview) in rows.iter_mut().zip(are_previews) {
                let shortened = if is_preview { cut_end } else { shortened };
                // A tab has no fixed width.
                *body = shortened(&body.replace('\t', " "), *of_body);
                *end = cut_end(&end.replace('\t', " "), free - *of_body);
            }
        }

        let columns = widths.map(|width| Column::LEFT.at_least(width).at_most(MAX_COLUMN_WIDTH));
        in_columns(columns, &rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_shows_the_end_of_a_path_within_its_width_and_a_pipe_gets_all() {
        let path = format!("{}transport/quic.rs", "network/".repeat(12));
        let task = serde_json::json!({
            "id": "a", "number": 1, "state": "done", "body": path, "after": [], "attempts": 1,
            "max_attempts": 3, "limit_ms": 1, "holder": "ada", "fence": 1, "result": "x".repeat(99),
            "author": "bo", "signed_by": "b", "result_signed_by": "a", "priority": 0,
        });
        let tasks = [serde_json::from_value(task).unwrap()];
        assert!(TaskTable::new(None).lines(&tasks).contains(&path));
        assert!(TaskTable::new(Some(300)).lines(&tasks).contains(&path));
        let narrow = TaskTable::new(Some(80)).lines(&tasks);
        assert!(narrow.contains("transport/quic.rs  xxx"), "{narrow}");
        assert_eq!(narrow.lines().map(str::len).max(), Some(80));
        assert_eq!(shortened("fix the parser of dates", 12), "fix the p...");
    }
}
