//! The feature gates of `--feature-gates`.

use anyhow::{anyhow, bail};
use etch_gotext::parse_bool;

/// A feature gate: its name, its maturity in etcd, and its default.
pub struct Gate {
    /// The name.
    pub name: &'static str,
    /// `ALPHA` or `BETA`.
    pub stage: &'static str,
    /// Whether it is enabled by default.
    pub default: bool,
}

const fn gate(name: &'static str, stage: &'static str, default: bool) -> Gate {
    Gate { name, stage, default }
}

/// Every feature gate of etcd 3.7, sorted by name. `AllAlpha` and `AllBeta` must come first; each
/// sets all gates of its stage.
pub const GATES: [Gate; 11] = [
    gate("AllAlpha", "ALPHA", false),
    gate("AllBeta", "BETA", false),
    gate("CompactHashCheck", "ALPHA", false),
    gate("FastLeaseKeepAlive", "BETA", true),
    gate("InitialCorruptCheck", "ALPHA", false),
    gate("LeaseCheckpoint", "ALPHA", false),
    gate("LeaseCheckpointPersist", "ALPHA", false),
    gate("PriorityRequest", "ALPHA", false),
    gate("SetMemberLocalAddr", "ALPHA", false),
    gate("StopGRPCServiceOnDefrag", "ALPHA", false),
    gate("TxnModeWriteWithSharedBuffer", "BETA", true),
];

/// The feature gates that the configuration sets, with their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureGates {
    set: [Option<bool>; GATES.len()],
}

impl FeatureGates {
    /// Sets gates from a list like `A=true,B=false`; the error is etcd's text.
    pub fn set(&mut self, text: &str) -> anyhow::Result<()> {
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let Some((name, value)) = pair.split_once('=') else {
                bail!("missing bool value for {}", pair.trim());
            };
            let name = name.trim();
            let value = value.trim();
            let open = parse_bool(value)
                .map_err(|why| anyhow!("invalid value of {name}={value}, err: {why}"))?;
            let Some(at) = GATES.iter().position(|gate| gate.name == name) else {
                bail!("unrecognized feature gate: {name}");
            };
            self.set[at] = Some(open);
        }
        Ok(())
    }

    /// Whether the gate of this name is enabled.
    pub fn enabled(&self, name: &str) -> bool {
        GATES.iter().position(|gate| gate.name == name).is_some_and(|at| self.is_open(at))
    }

    /// Whether the gate of this name was set explicitly, and not through `AllAlpha` or `AllBeta`.
    pub fn is_set(&self, name: &str) -> bool {
        GATES.iter().zip(self.set).any(|(gate, set)| gate.name == name && set.is_some())
    }

    /// Every gate, and whether it is enabled.
    pub fn all(&self) -> impl Iterator<Item = (&'static Gate, bool)> {
        GATES.iter().enumerate().map(|(at, gate)| (gate, self.is_open(at)))
    }

    fn is_open(&self, at: usize) -> bool {
        let gate = &GATES[at];
        let of_stage = usize::from(gate.stage == "BETA");
        self.set[at].or(self.set[of_stage]).unwrap_or(gate.default)
    }
}

/// Formats the explicitly set gates in the syntax of `--feature-gates`.
impl std::fmt::Display for FeatureGates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut comma = "";
        for (gate, set) in GATES.iter().zip(self.set) {
            if let Some(open) = set {
                write!(f, "{comma}{}={open}", gate.name)?;
                comma = ",";
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gates_open_and_close() {
        let mut gates = FeatureGates::default();
        assert!(gates.enabled("FastLeaseKeepAlive") && !gates.enabled("PriorityRequest"));
        gates.set("PriorityRequest=true,FastLeaseKeepAlive=0,").expect("known");
        assert!(!gates.enabled("FastLeaseKeepAlive") && gates.enabled("PriorityRequest"));
        assert_eq!(gates.to_string(), "FastLeaseKeepAlive=false,PriorityRequest=true");
        gates.set("AllAlpha=true").expect("known");
        assert!(gates.enabled("LeaseCheckpoint") && !gates.enabled("FastLeaseKeepAlive"));
    }

    #[test]
    fn errors_have_etcds_texts() {
        for (text, error) in [
            ("Foo=true", "unrecognized feature gate: Foo"),
            ("PriorityRequest", "missing bool value for PriorityRequest"),
            (
                "PriorityRequest=x",
                "invalid value of PriorityRequest=x, err: strconv.ParseBool: parsing \"x\": invalid syntax",
            ),
        ] {
            assert_eq!(FeatureGates::default().set(text).expect_err(text).to_string(), error);
        }
    }
}
