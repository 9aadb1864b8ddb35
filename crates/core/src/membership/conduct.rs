//! What a member says about its coming and going.

/// Whether a member runs, by what it and the inviters have said.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Presence {
    /// It has not said that it stops. It may have crashed, or be cut off.
    Running,
    /// It stopped in order, and may start again.
    Stopped,
    /// It left, was retired or denied, or was ephemeral and fell silent.
    Gone,
}

/// The flags at the end of a member record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Conduct {
    /// It is meant to run all the time.
    pub(crate) always_on: bool,
    /// It has stopped in order.
    pub(crate) stopped: bool,
    /// It has started after that, and refuses writes until it is counted again.
    pub(crate) returning: bool,
    /// It refuses the slots that protocol version 2 adds.
    pub(crate) small_room: bool,
}

impl Conduct {
    /// Whether the member has stopped, and is not counted again yet.
    pub(crate) const fn is_out(self) -> bool {
        self.stopped || self.returning
    }

    pub(super) fn to_byte(self) -> u8 {
        u8::from(self.always_on)
            | u8::from(self.stopped) << 1
            | u8::from(self.returning) << 2
            | u8::from(self.small_room) << 3
    }

    pub(super) const fn of_byte(byte: u8) -> Self {
        Conduct {
            always_on: byte & 1 != 0,
            stopped: byte & 2 != 0,
            returning: byte & 4 != 0,
            small_room: byte & 8 != 0,
        }
    }
}
