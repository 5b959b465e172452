//! Round trips of concurrent threads.
