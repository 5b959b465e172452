//! Everything that is SoftHSM2's: its configuration, its directory of tokens, its slots, its tool and its files.
//!
//! The drop-in is the ordinary library with a [`mark`]. Its tokens are ordinary tokens, and no key rule depends on this
//! crate. Nothing here writes SoftHSM2's format.

mod archive;
pub mod configuration;
pub mod conversion;
pub mod curves;
pub mod directory;
pub mod draft;
pub mod mark;
pub mod reader;
pub mod slots;
pub mod tool;
