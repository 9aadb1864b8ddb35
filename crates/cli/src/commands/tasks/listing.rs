//! Prints the tasks of `task list` as their pages arrive, so that memory does not grow with them.

use std::time::Instant;

use knhk_mesh_gateway::operations::GetQueue;
use knhk_mesh_gateway::tasks::Task;
use serde_json::json;

use super::git::view;
use super::table::TaskTable;
use super::{previews, throttle};
use crate::control::link::Link;
use crate::control::queues::{Pages, add_questions_of_waits};
use crate::failure::Failure;
use crate::output::eprint;
use crate::output::stdout::{self, Reader};
use crate::output::terminal::{escaped_json, safe};

/// How much of a long body or result a list shows.
const PREVIEW_BYTES: usize = 200;
/// So many rows are aligned with each other before they are printed.
const ALIGNED_ROWS: usize = 2_000;

/// Prints one array. After an error it stays open, so that no parser takes a part for the whole.
pub(super) async fn print_json(link: &Link, queue: &str, mut pages: Pages) -> Result<(), Failure> {
    let mut is_open = false;
    while let Some(mut page) = pages.next().await? {
        add_questions_of_waits(link, queue, &mut page).await?;
        let mut text = String::new();
        for task in page {
            text.push(if is_open { ',' } else { '[' });
            text += &json!(task).to_string();
            is_open = true;
        }

        if stdout::write(escaped_json(&text).as_bytes())? == Reader::Gone {
            return Ok(());
        }
    }
    stdout::print(if is_open { "]\n" } else { "[]\n" })
}

/// Prints a table, and then what holds the queue back. Returns how many tasks it has read.
pub(super) async fn print_table(
    link: &Link,
    queue: &str,
    mut pages: Pages,
) -> Result<usize, Failure> {
    let mut table = TaskTable::new(stdout::columns());
    let mut preview_time = previews::TIME_LIMIT;
    let mut count = 0;
    let mut some_wait = false;

    loop {
        let mut tasks = next_rows(&mut pages).await?;
        if tasks.is_empty() {
            break;
        }
        count += tasks.len();
        add_questions_of_waits(link, queue, &mut tasks).await?;
        for task in &mut tasks {
            view::for_list(queue, task);
            some_wait |= task.waits_for.is_some();
        }

        let began = Instant::now();
        previews::load(link, &mut tasks, PREVIEW_BYTES, preview_time).await;
        preview_time = preview_time.saturating_sub(began.elapsed());

        if stdout::write(safe(&table.lines(&tasks)).as_bytes())? == Reader::Gone {
            break;
        }
    }

    if some_wait {
        let obstacles = throttle::obstacles(&link.call_retrying(GetQueue::new(queue)).await?);
        if !obstacles.is_empty() {
            eprint(&format!("{queue}: {obstacles}\n"));
        }
    }
    Ok(count)
}

async fn next_rows(pages: &mut Pages) -> Result<Vec<Task>, Failure> {
    let mut tasks = Vec::new();
    while tasks.len() < ALIGNED_ROWS
        && let Some(page) = pages.next().await?
    {
        tasks.extend(page);
    }
    Ok(tasks)
}
