//! Tests of resource usage: instruction counts, memory, scalability and leaks.

mod benchmark_verdicts;
mod endurance;
mod gcm_fast_path;
mod growth;
mod huge_pages;
mod instructions;
mod memory_limits;
mod round_trips;
mod scalability;
mod scrapes;
mod shared_cache;
mod system_calls;

pkcs11_tests::isolate_modules!();
