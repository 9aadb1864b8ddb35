//! What a fleet stores before and during a rollout. All of it has to be there afterwards.

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{NewTask, Payload, Purpose, Queue};

use crate::disks;
use crate::node::Node;
use crate::random::{below, content, next_number, one_of};
use crate::rules::{ROLLOUTS_LOSE_NOTHING, WORK_GOES_ON, text};
use crate::timeline::note;

/// The longest file or result. Most have a tenth of it.
const LONGEST: u32 = 1_000_000;
/// The longest body that the Raft log itself holds.
const LONGEST_INLINE: u32 = 4_000;

/// Each item has a number, from which its name and its content follow.
#[derive(Clone, Copy, Debug)]
enum Item {
    Value(u64),
    File(u64),
    /// A queue with so many waiting tasks.
    Tasks(u64, u64),
    /// A queue with one finished task, which has a long result.
    LongResult(u64),
}

/// The items whose writes were acknowledged.
#[derive(Default)]
pub(super) struct Data(Vec<Item>);

impl Data {
    /// Stores some items of one kind, or of each. A node may wait for one kind by chance while it
    /// waits for another, so some runs have only one.
    pub(super) async fn add(&mut self, node: &'static Node) {
        let only = one_of(&[None, Some(1), Some(2), Some(3)]);
        for _ in 0..4 + below(8) {
            let number = next_number();
            let item = match only.unwrap_or_else(|| below(4)) {
                0 => Item::Value(number),
                1 => Item::File(number),
                2 => Item::Tasks(number, one_of(&[1, 20, 200])),
                _ => Item::LongResult(number),
            };

            WORK_GOES_ON.eventually(|| node.call(|mesh| store(mesh, item))).await;
            note!("{node} has stored {item:?}");
            self.0.push(item);
        }
    }

    /// The next machine may go only if two disks have each file and each long result.
    pub(super) fn check_two_copies(&self, members: &[&'static Node]) {
        let disks = Vec::from_iter(members.iter().map(|node| disks::contents(node)));
        for item in &self.0 {
            let (Item::File(number) | Item::LongResult(number)) = item else { continue };
            let copies = disks.iter().filter(|disk| disk.contains_key(number)).count();
            if copies < 2 {
                ROLLOUTS_LOSE_NOTHING.broken(format!("{item:?} is on {copies} disks at readiness"));
            }
        }
    }

    pub(super) async fn check(&self, node: &'static Node) {
        for &item in &self.0 {
            let check = || async move {
                node.call(|mesh| check(mesh, item)).await.map_err(|why| format!("{item:?}: {why}"))
            };
            ROLLOUTS_LOSE_NOTHING.eventually(check).await;
        }
    }
}

fn queue(mesh: &Mesh, number: u64) -> Queue {
    mesh.queue(&format!("q{number}"))
}

/// It may be repeated after an error.
async fn store(mesh: Mesh, item: Item) -> Result<(), String> {
    match item {
        Item::Value(number) => {
            mesh.set(number.to_string(), content(number, LONGEST_INLINE)).await.map_err(text)?;
        }
        Item::File(number) => {
            let bytes = content(number, LONGEST);
            let stored =
                mesh.put_file(&number.to_string(), &bytes[..], None).await.map_err(text)?;
            if let Some(shortfall) = stored.shortfall {
                return Err(format!("{shortfall:?}"));
            }
        }
        Item::Tasks(number, count) => {
            let task =
                |id| NewTask::new(content(number << 16 | id, LONGEST_INLINE)).id(format!("t{id}"));
            queue(&mesh, number).add_all((0..count).map(task).collect()).await.map_err(text)?;
        }
        Item::LongResult(number) => store_result(queue(&mesh, number), number).await?,
    }
    Ok(())
}

async fn store_result(queue: Queue, number: u64) -> Result<(), String> {
    queue.add(NewTask::new("x").id("t").attempts(100)).await.map_err(text)?;
    let Some(attempt) = queue.take_until_empty().await.map_err(text)? else { return Ok(()) };

    let mut result = queue.create_payload(Purpose::Result).await.map_err(text)?;
    result.write(&content(number, LONGEST)).await.map_err(text)?;
    let stored = result.finish().await.map_err(text)?;
    if let Some(shortfall) = stored.shortfall {
        return Err(format!("{shortfall:?}"));
    }
    attempt.finish(Payload::File(stored.file.name)).await.map_err(text)
}

async fn check(mesh: Mesh, item: Item) -> Result<(), String> {
    let is_intact = match item {
        Item::Value(number) => {
            let entry = mesh.get(number.to_string()).await.map_err(text)?;
            entry.is_some_and(|entry| entry.value == content(number, LONGEST_INLINE))
        }
        Item::File(number) => {
            let mut bytes = Vec::new();
            mesh.get_file(&number.to_string(), &mut bytes).await.map_err(text)?;
            bytes == content(number, LONGEST)
        }
        Item::Tasks(number, count) => {
            queue(&mesh, number).counts().await.map_err(text)?.waiting == count
        }
        Item::LongResult(number) => {
            let queue = queue(&mesh, number);
            let result = queue.get("t").await.map_err(text)?.result.ok_or("it has no result")?;
            queue.read(&result).await.map_err(text)? == content(number, LONGEST)
        }
    };
    if is_intact { Ok(()) } else { Err("it is missing or has changed".into()) }
}
