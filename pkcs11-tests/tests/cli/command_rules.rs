//! Tests the rules of `docs/reference/scripting.md` on the commands of the command tree and on random sequences, with
//! OpenSSL as the judge where it can be. `SEED` selects other sequences.

mod bad_days;
mod counterparts;
mod exact_input;
mod exposure;
mod issuers;
mod names;
mod replaced_files;
mod replaced_settings;
mod returning_rights;
mod slips;
mod standard_streams;

use crate::options::cases::{Case, load_cases};
use crate::options::sandbox::{Sandbox, fixture};
use crate::options::tree::tree;
use pkcs11_tests::seeded_rng::{SeededRng, env_setting};

fn seeded_rng() -> SeededRng {
    let seed = env_setting("SEED", 1);
    println!("SEED={seed}");
    SeededRng(seed)
}

/// Returns the cases of all commands that have this option, each with a sandbox that is ready for it.
fn cases_with(option: &str) -> impl Iterator<Item = (Case, Sandbox)> {
    let has_option =
        move |case: &Case| tree().runnable.get(&case.command()).is_some_and(|all| all.contains(option));
    load_cases().into_iter().filter(has_option).map(|case| {
        let sandbox = fixture().copy();
        sandbox.output(case.before.as_deref().unwrap_or_default());
        (case, sandbox)
    })
}
