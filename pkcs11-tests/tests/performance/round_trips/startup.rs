//! Round trips of programs that start and look for their keys.
