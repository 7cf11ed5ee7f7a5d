//! The flags of `--auto-join`, and the place of a machine in the list.
