//! The generated part of the page on configuration: flags, the flags that etcd lacks, feature gates, and groups of the
//! configuration file. The test fails if the page is out of date; `cargo xtask generate` writes it.

use std::fmt::Write as _;
use std::{env, fs};

use crate::gates::GATES;
use crate::groups::{GROUPS, Target};
use crate::validate::GATES_IN_USE;
use crate::{Config, table};

const BEGIN: &str = "<!-- generated from the flags; do not edit -->\n";
const END: &str = "<!-- end of the generated part -->\n";

fn generated() -> String {
    let mut defaults = Config::default();
    let mut out = String::new();
    let mut ignored = Vec::new();
    for (group, flags) in table::GROUPS {
        if flags.iter().any(|flag| flag.has_effect) {
            let _ = write!(out, "\n## {group}\n\n| Flag | Default | |\n|---|---|---|\n");
        }
        for flag in *flags {
            if !flag.has_effect {
                ignored.push(format!("`--{}`", flag.name));
                continue;
            }
            let default = match flag.name {
                "data-dir" => "NAME.etcd".to_owned(),
                _ => flag.show(&mut defaults),
            };
            let default = if default.is_empty() { default } else { format!("`{default}`") };
            let _ = writeln!(out, "| `--{}` | {default} | {} |", flag.name, flag.help);
        }
    }
    out.push_str(
        "\n## Flags without effect\n\netch accepts these flags of etcd, and ignores them:\n\n",
    );
    let _ = writeln!(out, "{}", ignored.join(",\n"));
    out.push_str(
        "\n## Flags that etcd does not have\n\n\
         etcd refuses these flags, and ignores their variables and configuration keys:\n",
    );
    out.push_str(&own_flags());
    out.push_str("\n## Feature gates\n\nSet with `--feature-gates=NAME=true,NAME=false`.\n\n");
    out.push_str("| Gate | Default | Stage |\n|---|---|---|\n");
    for gate in GATES {
        // `AllAlpha` and `AllBeta` take effect through other gates.
        let has_effect = gate.name.starts_with("All") || GATES_IN_USE.contains(&gate.name);
        let effect = if has_effect { "" } else { " *No effect in etch.*" };
        let _ = writeln!(out, "| `{}` | {} | {}{effect} |", gate.name, gate.default, gate.stage);
    }
    out.push_str(
        "\n## Keys of the configuration file\n\n\
         A key is the flag's name without dashes in front, except these, which are in groups:\n\n\
         | Group | Key | Flag |\n|---|---|---|\n",
    );
    for group in GROUPS {
        for (key, target) in group.keys {
            let flag = match target {
                Target::Flag(name) => format!("`--{name}`"),
                Target::Field(_) => "none: only in the file".to_owned(),
                Target::Nothing => "*No effect in etch.*".to_owned(),
            };
            let _ = writeln!(out, "| `{}` | `{key}` | {flag} |", group.path);
        }
    }
    out.push('\n');
    out
}

/// Lists the flags that etcd lacks, which an operator must remove when switching back to etcd.
fn own_flags() -> String {
    let mut names: Vec<_> = crate::in_etcd::own_flags().collect();
    names.sort_unstable();
    let lines: Vec<_> =
        names.chunks(4).map(|line| format!("`--{}`", line.join("`, `--"))).collect();
    format!("\n{}\n", lines.join(",\n"))
}

fn check_page(name: &str, new: &str) {
    let path = format!("{}/../../{name}", env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(&path).expect("the page");
    let (before, rest) = page.split_once(BEGIN).expect("where the generated part begins");
    let (old, after) = rest.split_once(END).expect("where it ends");
    if env::var_os("ETCH_GENERATE").is_some() {
        fs::write(path, format!("{before}{BEGIN}{new}{END}{after}")).expect("written");
    } else {
        assert!(old == new, "{name} is out of date: run `cargo xtask generate`");
    }
}

#[test]
fn the_page_on_configuration_is_generated_from_the_flags() {
    check_page("docs/reference/configuration.md", &generated());
}
