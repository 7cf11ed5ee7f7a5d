//! Runs `bbolt check` on files that etch writes. Files that etcd wrote are tested in
//! `tests/interop`.

use std::process::Command;

use super::*;

fn check(bbolt: &str, path: &Path) {
    let out = Command::new(bbolt).arg("check").arg(path).output().unwrap();
    let text = String::from_utf8_lossy(&out.stdout);
    assert!(
        out.status.success() && text.contains("OK"),
        "{text}{}",
        String::from_utf8_lossy(&out.stderr)
    );
}

fn real(path: &Path, page_size: usize) -> Arc<Bolt> {
    let disk = Arc::new(RealDisk::without_flush());
    Bolt::open(disk, path, Options { page_size, grow: 1 << 20, ..OPTIONS }).unwrap()
}

#[test]
#[ignore = "needs bbolt in BBOLT_BIN"]
fn bbolt_accepts_what_we_write() {
    let bbolt = std::env::var("BBOLT_BIN").expect("BBOLT_BIN names bbolt");
    let dir = tempfile::tempdir().unwrap();
    for (seed, page_size) in [(31, 4096), (32, 4096), (33, 8192), (34, 65536)] {
        let path = dir.path().join(format!("db{seed}"));
        let mut dice = Dice(seed);
        let mut model = Model::new();
        drop(real(&path, page_size));
        check(&bbolt, &path);
        for round in 0..120 {
            let bolt = real(&path, page_size);
            for _ in 0..=dice.roll(5) {
                bolt.commit(&mut random_batch(&mut dice, &mut model, 4_000)).unwrap();
                if round % 3 == 0 {
                    bolt.shrink(50).unwrap();
                }
            }
            assert_same(&bolt.snapshot(), &model);
            drop(bolt);
            if round % 8 == 0 {
                check(&bbolt, &path);
            }
        }
        check(&bbolt, &path);
    }
}
