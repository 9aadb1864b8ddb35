//! How a table gets into a backup or into a new group.

use super::Table;
use crate::protocol::attachments::ContentChunk;
use crate::protocol::forgotten::{FAILURES_PER_PAGE, ForgottenFailures};
use crate::protocol::settings::Settings;
use crate::protocol::tasks::Part;
use crate::protocol::{Command, Import, Lease, PAGE};
use crate::tasks::Parts;
use crate::tasks::contents::ContentPlace;
use crate::tasks::events::task_chunks;
use crate::tasks::retention::keep_during_import;

/// The commands that fill the table of a new group. They are read when they are needed. If a task
/// cannot be read, they end before the one that opens the table.
pub type Commands = Box<dyn Iterator<Item = Command> + Send + Sync>;

impl Table {
    /// The tasks of `region`, whose times count from the last batch.
    pub fn tasks_of(&self, region: &str) -> Parts {
        self.tasks.export(|candidate| candidate == region, self.clock)
    }

    /// The budget, and the settings of the queues of `region`, as far as there are any.
    pub fn settings_of(&self, region: &str) -> Vec<Settings> {
        let mut chosen = Vec::new();
        let mut after = None;
        loop {
            let page = self.tasks.settings_page(region, after.as_deref(), self.clock);
            let Some(last) = page.last() else { return chosen };
            after = Some(last.name.text.clone());
            chosen.extend(page.into_iter().filter(|settings| !settings.is_default()));
        }
    }

    /// Initialises the table from a backup. A table that is open already is newer, and stays as it
    /// is.
    pub fn open_with(
        &mut self,
        leases: Vec<Lease>,
        tasks: impl Iterator<Item = Part>,
        settings: Vec<Settings>,
        failures: Vec<ForgottenFailures>,
    ) {
        if self.is_open {
            return;
        }

        for part in tasks {
            self.execute(Command::Tasks(part));
            self.tasks.page_out();
        }
        for settings in settings {
            self.tasks.import_settings(settings, self.clock);
        }
        for failures in failures {
            self.tasks.import_failures(failures);
        }

        self.execute(Command::Import(Import { leases, last_fence: 0, is_last: true }));
    }

    pub(super) fn import_failures(&mut self, chunk: Vec<ForgottenFailures>) {
        if self.is_open || !self.tasks.has_version_4() {
            return;
        }

        self.tasks.enable_version_6();
        for failures in chunk {
            self.tasks.import_failures(failures);
        }
    }

    /// An open table takes no contents from a chunk, but the mark of version 7.
    pub(super) fn import_contents(&mut self, ContentChunk { region, contents }: ContentChunk) {
        if !self.tasks.has_version_4() {
            return;
        }

        self.tasks.enable_version_7();
        if !self.is_open {
            for (content, bytes) in contents {
                self.tasks.store_content(&region, content, ContentPlace::Memory(bytes.0));
            }
        }
    }

    /// The commands with which a new group of `epoch` gets the tasks and the claims of `region`, or
    /// all that this group decides about.
    pub fn export_commands(&self, region: Option<&str>, epoch: u16) -> Commands {
        let mut further = self.settings_commands(region, false);
        if !further.is_empty() {
            further.insert(0, Command::Begin { random: self.head().rotate_left(32) });
        }
        self.commands_with(region, epoch, further.into_iter())
    }

    /// The same for a group that replaces this one, and continues its events from the id `random`.
    pub fn successor_commands(&self, region: Option<&str>, epoch: u16, random: u64) -> Commands {
        let mut further = self.settings_commands(region, true);
        // The tasks of a backup may have more results than version 3 would keep.
        if self.tasks.has_version_4() || !further.is_empty() || self.tasks.needs_budget() {
            further.insert(0, Command::Begin { random });
        }
        if !self.tasks.has_version_4() {
            return self.commands_with(region, epoch, further.into_iter());
        }

        let ranges = self.tasks.range_chunks();
        let queues = self.tasks.task_maps(|candidate| self.exports(region, candidate));
        let claims = self.claim_chunks(|candidate| self.exports(region, candidate));
        let events = ranges.into_iter().chain(task_chunks(queues)).chain(claims);
        self.commands_with(region, epoch, further.into_iter().chain(events.map(Command::Events)))
    }

    /// The commands that carry the settings. They have to follow a [`Command::Begin`].
    fn settings_commands(&self, region: Option<&str>, with_budget: bool) -> Vec<Command> {
        // The budget is in the settings with an empty name, which every region lists.
        let mut exported = Vec::new();
        let mut failures = Vec::new();
        if with_budget {
            let listed = self.settings_of("").into_iter();
            exported.extend(listed.filter(|settings| settings.name.text.is_empty()));
        }
        for candidate in self.regions() {
            if self.exports(region, &candidate) {
                let listed = self.settings_of(&candidate).into_iter();
                exported.extend(listed.filter(|settings| !settings.name.text.is_empty()));
                failures.extend(self.tasks.forgotten_failures_in(&candidate));
            }
        }

        let mut commands = Vec::new();
        for page in exported.chunks(PAGE) {
            commands.push(Command::Settings(page.into()));
        }
        for page in failures.chunks(FAILURES_PER_PAGE) {
            commands.push(Command::ForgottenFailures(page.into()));
        }
        let has_contents = self.tasks.contents().regions().any(|it| self.exports(region, it));
        if has_contents || self.tasks.has_keys() {
            // This marks the table as one of version 7. The contents follow later.
            commands.push(Command::Contents(ContentChunk::default()));
        }
        if let Some(version_8) = self.tasks.version_8() {
            commands.extend(version_8.export(|candidate| self.exports(region, candidate)));
        }
        if commands.is_empty() && self.tasks.lost() > 0 {
            // Only a table of version 5 replaces placeholders.
            commands.push(Command::Settings(Vec::new()));
        }
        commands
    }

    /// The tasks, the claims, `further` commands, the contents, and the one that opens the table.
    fn commands_with(
        &self,
        region: Option<&str>,
        epoch: u16,
        further: impl Iterator<Item = Command> + Send + Sync + 'static,
    ) -> Commands {
        // Every field is named, so that a new one does not compile before it has its place here, in
        // a snapshot, in a backup and in a merge.
        let Table {
            tasks,
            clock,
            // `export` and `claim_chunks` have these.
            leases: _,
            last_fence: _,
            claim_events: _,
            // Each group has its own.
            batches: _,
            is_open: _,
            is_version_2: _,
            founders: _,
            outages: _,
            changes: _,
            forgotten: _,
            // These follow from the leases.
            by_end: _,
            by_node: _,
            by_fence: _,
            done: _,
            done_by_node: _,
        } = self;

        let parts = tasks.export(|candidate| self.exports(region, candidate), *clock);
        let parts = parts.map(keep_during_import);
        let mut claims: Vec<Command> =
            self.export(region, epoch).into_iter().map(Command::Import).collect();
        // An open table ignores imports, so the one that opens it comes last.
        let opening = claims.pop();
        let regions = tasks.contents().regions().filter(|it| self.exports(region, it));
        let contents = tasks.contents().chunks(&Vec::from_iter(regions));
        let commands = parts.map(Command::Tasks).chain(claims).chain(further);
        let commands = commands.chain(contents.map(Command::Contents)).chain(opening);

        // The new table must not open if a task could not be read.
        let fault = tasks.paging().fault.clone();
        Box::new(commands.take_while(move |_| fault.check().is_ok()))
    }
}
