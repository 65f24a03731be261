//! Checks the golden files themselves, and the helper that compares them.

use std::fs;

use test_kit::golden::Golden;

#[test]
fn changed_bytes_and_a_changed_decoding_are_detected() {
    let directory = test_support::temporary();
    let path = directory.path().join("number-1.txt");
    fs::write(&path, "seven: 01 07*40\n").unwrap();

    // `passes` compares with the golden file, after changing the bytes written or the value read.
    let passes = |written: u8, read: u8| {
        let mut golden = Golden::at(path.clone(), "VERSION");
        golden.values(
            [("seven", 7)],
            |_| [&[1][..], &[written; 40]].concat(),
            |bytes| Some(bytes[40] + read),
        );
        std::panic::catch_unwind(|| golden.check()).is_ok()
    };

    assert_eq!([passes(7, 0), passes(8, 0), passes(7, 1)], [true, false, false]);
}
