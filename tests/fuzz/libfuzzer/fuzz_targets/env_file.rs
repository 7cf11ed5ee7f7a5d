//! Runs the target `env_file` of `etch_fuzz` under cargo-fuzz.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| etch_fuzz::run("env_file", input));
