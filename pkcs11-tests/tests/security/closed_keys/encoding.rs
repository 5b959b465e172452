//! The stored encoding of a dealing's summary.

use strongroom_model::object::closed::Share;

fn field(number: u64, tag: u8, body: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &[tag], &(body.len() as u32).to_le_bytes(), body].concat()
}

/// The first two field numbers are the types of boolean attributes, which `Object::attributes` then lists twice. The digest
/// of these bytes is bound to every stored closed key, so the duplicates must stay.
#[test]
fn summary_keeps_its_stored_encoding() {
    let summary = [
        8_u32.to_le_bytes().to_vec(),
        field(1, 3, &[7; 16]).repeat(2),
        field(2, 3, b"root").repeat(2),
        field(3, 2, &1_u64.to_le_bytes()),
        field(4, 3, b""),
        field(5, 2, &2_u64.to_le_bytes()),
        field(6, 3, &[9; 64]),
    ];
    let share =
        [2_u32.to_le_bytes().to_vec(), field(7, 3, &summary.concat()), field(8, 4, &[1; 33])].concat();
    assert_eq!(Share::decode(&share).map(|share| share.encode().to_vec()), Ok(share));
}
