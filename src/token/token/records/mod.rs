//! Records of users, of clients, of this host and of the token itself, and the keys that belong to them. Data only: nothing here
//! decides who may do something.

pub mod client;
pub mod earlier_keys;
pub mod host;
pub mod login;
pub mod object;
pub mod resets;
pub mod token;
pub mod user;
pub mod user_keys;
