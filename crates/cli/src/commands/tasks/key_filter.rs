//! `--key` and `--key-prefix`, which choose the tasks of a command.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use crate::control::link::Link;
use crate::control::queues::Pages;

// An empty text is refused, because an unset variable of the shell must not choose all tasks.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct KeyFilter {
    /// Only the tasks with this key
    #[arg(long, value_name = "TEXT", requires = "queue")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(super) key: Option<String>,
    /// Only the tasks whose keys begin with this text, such as acme/
    #[arg(long, value_name = "TEXT", requires = "queue")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(super) key_prefix: Option<String>,
}

impl KeyFilter {
    pub(super) const fn is_given(&self) -> bool {
        self.key.is_some() || self.key_prefix.is_some()
    }

    /// The pages of the tasks that it chooses: all of the queue if neither option is given.
    pub(super) fn pages(&self, link: &Link, queue: &str, state: Option<&str>) -> Pages {
        Pages::new(link, queue, state).for_keys(self.key.clone(), self.key_prefix.clone())
    }
}
