//! Generates the messages of `raft-proto` with a parser that is written in Rust.
//!
//! The workspace's `[patch]` puts this crate in place of `protobuf-build` from crates.io. That crate
//! runs a prebuilt `protoc`, and has none for macOS on arm64. This crate has only the methods that the
//! build script of `raft-proto` calls.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use protobuf_codegen_pure::{Codegen, Customize};

/// The inputs of the code generator.
#[derive(Default)]
pub struct Builder {
    source_dir: PathBuf,
    import_dirs: Vec<String>,
}

impl Builder {
    /// Creates a builder without inputs.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the directory whose `.proto` files become modules.
    pub fn search_dir_for_protos(self, dir: &str) -> Self {
        Self { source_dir: dir.into(), ..self }
    }

    /// Sets the directories in which imported files are searched.
    pub fn includes(self, dirs: &[String]) -> Self {
        Self { import_dirs: dirs.to_vec(), ..self }
    }

    /// Does nothing, because the parser has Google's files and `rustproto.proto` built in.
    pub fn include_google_protos(self) -> Self {
        self
    }

    /// Writes the modules and their `mod.rs` into `$OUT_DIR/protos`. A failure panics, which ends
    /// the build.
    pub fn generate(self) {
        let out_dir = env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR for a build script");
        if let Err(e) = self.write_modules(&Path::new(&out_dir).join("protos")) {
            panic!("cannot generate code from {}: {e}", self.source_dir.display());
        }
    }

    fn write_modules(&self, out_dir: &Path) -> io::Result<()> {
        let mut codegen = Codegen::new();
        for entry in fs::read_dir(&self.source_dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "proto") {
                codegen.input(path);
            }
        }
        fs::create_dir_all(out_dir)?;
        let options = Customize { gen_mod_rs: Some(true), ..Customize::default() };
        codegen.includes(&self.import_dirs).out_dir(out_dir).customize(options).run()
    }
}
