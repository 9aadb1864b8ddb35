//! Shows the start of a long body or result, and not the name under which the node has stored it.

use std::time::Duration;

use indicatif::HumanBytes;
use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::tasks::Task;
use tokio::time::{Instant, timeout_at};

use crate::control::link::Link;
use crate::control::payloads::is_generated;
use crate::control::transfer;
use crate::failure::Failure;

/// The time for all previews of a command. The texts after it get only a note.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(3);

async fn preview(link: &Link, name: &str, max_bytes: usize) -> Result<String, Failure> {
    let file = transfer::find(link, name).await?.ok_or_else(|| transfer::unknown(name))?;
    let mut start = Vec::new();
    let append = |bytes: &[u8]| {
        start.extend(bytes.iter().take(max_bytes - start.len()));
        Ok(start.len() < max_bytes)
    };
    transfer::fetch(link, &file, 0, append).await?;
    let text = start.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    // The last character may be cut.
    Ok(match text.len() + 4 > start.len() && !text.contains('\0') {
        true => format!("{text}... ({} in all)", HumanBytes(file.size)),
        false => format!("({} that are not text)", HumanBytes(file.size)),
    })
}

/// Gives each long body and result of `tasks` its first `max_bytes` as inline data.
pub(super) async fn load(link: &Link, tasks: &mut [Task], max_bytes: usize, time_left: Duration) {
    let deadline = Instant::now() + time_left;
    for Task { body, body_file, result, result_file, .. } in tasks {
        for (data, file) in [(body, body_file), (result, result_file)] {
            let Some(name) = file.as_deref().filter(|name| is_generated(name)) else { continue };
            let text = match Instant::now() < deadline {
                true => timeout_at(deadline, preview(link, name, max_bytes)).await.ok(),
                false => None,
            };
            let text = match text {
                Some(Ok(text)) => text,
                Some(Err(why)) => format!("(a long text that cannot be read: {})", why.message),
                None => "(a long text)".into(),
            };
            *data = Some(Data::from(text.as_bytes()));
        }
    }
}
