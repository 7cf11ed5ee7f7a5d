//! Tests for shrinking the file while it is in use.

use super::*;

fn filled(disk: &MemDisk, keys: u64) -> (Arc<Bolt>, Model) {
    let bolt = open(disk);
    let mut model = Model::new();
    let mut dice = Dice(8);
    let mut batch = Batch::new();
    for i in 0..keys {
        let bucket = [Bucket::Key, Bucket::Key, Bucket::Lease][i as usize % 3];
        let key = i.to_be_bytes();
        let value = vec![i as u8; 100 + dice.roll(300) as usize];
        batch.put(bucket, key, Bytes::from(value.clone()));
        model.insert((bucket, key.to_vec()), value);
        if i % 500 == 499 {
            bolt.commit(&mut batch).unwrap();
        }
    }
    bolt.commit(&mut batch).unwrap();
    (bolt, model)
}

fn delete(bolt: &Bolt, model: &mut Model, which: impl Fn(usize) -> bool) {
    let mut batch = Batch::new();
    let gone: Vec<_> =
        model.keys().enumerate().filter(|(i, _)| which(*i)).map(|(_, k)| k.clone()).collect();
    for (bucket, key) in gone {
        batch.delete(bucket, &key[..]);
        model.remove(&(bucket, key));
    }
    bolt.commit(&mut batch).unwrap();
}

fn shrink_all(bolt: &Bolt) {
    for step in 0.. {
        assert!(step < 500, "it comes to an end");
        if !bolt.shrink(200).unwrap().more {
            return;
        }
    }
}

#[test]
fn i14685_after_a_mass_delete_the_file_is_near_what_it_holds() {
    let disk = MemDisk::new();
    let (bolt, mut model) = filled(&disk, 12_000);
    let full = bolt.file_size().unwrap();
    delete(&bolt, &mut model, |i| i % 10 != 0);
    shrink_all(&bolt);
    assert_same(&bolt.snapshot(), &model);
    let size = bolt.file_size().unwrap();
    let in_use = bolt.size_in_use();
    assert!(size < full / 4, "{size} of {full}");
    assert!(size <= in_use + in_use / 10 + 300_000, "{size} for {in_use}");
    drop(bolt);
    assert_same(&open(&disk).snapshot(), &model);
}

#[test]
fn a_small_file_shrinks_too() {
    let bolt = open(&MemDisk::new());
    let mut batch = Batch::new();
    for revision in 0..25_u8 {
        batch.put(Bucket::Key, [revision], Bytes::from(vec![1; 4096]));
        bolt.commit(&mut batch).unwrap();
    }
    (0..24_u8).for_each(|revision| batch.delete(Bucket::Key, [revision]));
    bolt.commit(&mut batch).unwrap();
    shrink_all(&bolt);
    let size = bolt.file_size().unwrap();
    assert!(size <= 2 * bolt.size_in_use(), "{size} for {}", bolt.size_in_use());
}

#[test]
fn shrinking_a_small_file_ends_and_does_not_grow_it() {
    for seed in 1..=400 {
        let mut dice = Dice(seed);
        let bolt = open(&MemDisk::new());
        let mut model = Model::new();
        let mut batch = Batch::new();
        for key in 0..dice.roll(40) as u8 {
            let bucket = [Bucket::Key, Bucket::Key, Bucket::Lease][dice.roll(3) as usize];
            let longest = [300, 5_000, 5_000, 40_000][dice.roll(4) as usize];
            let value = vec![key; dice.roll(longest) as usize];
            batch.put(bucket, [key], Bytes::from(value.clone()));
            model.insert((bucket, vec![key]), value);
            if dice.roll(3) == 0 {
                bolt.commit(&mut batch).unwrap();
            }
        }
        bolt.commit(&mut batch).unwrap();
        let kept = 2 + dice.roll(8) as usize;
        delete(&bolt, &mut model, |i| i % kept != kept - 1);
        let before = bolt.size();
        // With more free pages, a step may move a node to the end of the file to make room.
        if before - bolt.size_in_use() <= 64 * 4096 {
            let pages = [1, 4, 256][dice.roll(3) as usize];
            assert!((0..200).any(|_| !bolt.shrink(pages).unwrap().more), "seed {seed}");
            assert!(bolt.size() <= before, "seed {seed}: {} after {before}", bolt.size());
            assert_same(&bolt.snapshot(), &model);
        }
    }
}

#[test]
fn the_file_is_cut_by_many_pages_at_once_and_whole_at_the_end() {
    let disk = MemDisk::new();
    let bolt = open(&disk);
    let mut batch = Batch::new();
    for i in 0..10_000u64 {
        batch.put(Bucket::Key, i.to_be_bytes(), Bytes::from(vec![1; 3_000]));
    }
    bolt.commit(&mut batch).unwrap();
    for i in 0..9_500u64 {
        batch.delete(Bucket::Key, i.to_be_bytes());
    }
    bolt.commit(&mut batch).unwrap();
    let mut before = bolt.file_size().unwrap();
    let mut cuts = 0;
    loop {
        let more = bolt.shrink(256).unwrap().more;
        let now = bolt.file_size().unwrap();
        if !more {
            assert_eq!(now, bolt.size());
            break;
        }
        assert!(now == before || now + (16 << 20) <= before, "{now} after {before}");
        cuts += u32::from(now < before);
        before = now;
    }
    assert!(cuts > 0, "a long shrinking gives room back on its way");
}

#[test]
fn a_reader_keeps_the_end_of_the_file_and_then_it_goes() {
    let disk = MemDisk::new();
    let (bolt, mut model) = filled(&disk, 6_000);
    let old = bolt.snapshot();
    let old_model = model.clone();
    delete(&bolt, &mut model, |i| i % 8 != 0);
    shrink_all(&bolt);
    assert!(bolt.file_size().unwrap() >= old.size(), "the reader may still look there");
    let file = disk.open(db(), Open::Read).unwrap();
    let again = super::super::snapshot::Root::new(
        old.root.shared.clone(),
        file.map(old.size()).unwrap(),
        old.root.meta,
        Default::default(),
    )
    .unwrap();
    assert_same(&Snapshot::new(Arc::new(again)), &old_model);
    let before = old.size();
    drop(old);
    shrink_all(&bolt);
    assert!(bolt.file_size().unwrap() < before / 3);
    assert_same(&bolt.snapshot(), &model);
}

#[test]
fn a_crash_at_every_step_of_shrinking_loses_nothing() {
    let disk = MemDisk::new();
    let (bolt, mut model) = filled(&disk, 1_500);
    delete(&bolt, &mut model, |i| i % 6 != 0);
    drop(bolt);
    let start = disk.crash(Crash::KeepAll);
    for call in 0.. {
        let disk = start.crash(Crash::KeepAll);
        let bolt = open(&disk);
        disk.set_fault(Some(Fault {
            call: disk.calls() + call,
            kind: std::io::ErrorKind::Other,
            forever: true,
        }));
        let mut done = true;
        for _ in 0..8 {
            match bolt.shrink(20) {
                Ok(step) if !step.more => break,
                Ok(_) => {}
                Err(_) => {
                    done = false;
                    break;
                }
            }
        }
        for seed in 0..6 {
            let after = disk.crash(if seed == 0 { Crash::LoseAll } else { Crash::Seed(seed) });
            assert_same(&open(&after).snapshot(), &model);
        }
        if done {
            return;
        }
    }
}

#[test]
fn ordinary_commits_move_nothing_but_return_a_free_end() {
    let bolt = open(&MemDisk::new());
    let mut batch = Batch::new();
    for i in 0..9_000u64 {
        batch.put(Bucket::Key, i.to_be_bytes(), Bytes::from(vec![1; 3_000]));
    }
    bolt.commit(&mut batch).unwrap();
    let full = bolt.file_size().unwrap();
    let mut size_without = |keys: std::ops::Range<u64>| {
        keys.for_each(|i| batch.delete(Bucket::Key, i.to_be_bytes()));
        for i in 0..10u8 {
            batch.put(Bucket::Meta, b"consistent_index", Bytes::from(vec![i]));
            assert_eq!(bolt.commit(&mut batch).unwrap().moved, 0);
        }
        bolt.file_size().unwrap()
    };
    assert!(size_without(0..7_000) > full / 10 * 9);
    assert!(size_without(7_000..9_000) < full / 10);
}
