//! Round trips of the `strongroom` command.
