//! A mutable deep copy of a mechanism parameter, for fuzzing: any integer may become extreme, any pointer NULL, and any
//! bytes random. A module cannot check that a buffer is as long as its length field claims, so the copy is laid out in
//! one region that is larger than anything the module reads.

use cryptoki_sys::*;
use pkcs11_tests::params::buffer_size_at;
use pkcs11_tests::seeded_rng::SeededRng;
use std::mem::offset_of;
use std::ptr::null_mut;

const WORD_SIZE: usize = size_of::<usize>();
/// The bytes reserved for each struct or buffer of a fuzzed parameter; more than any valid parameter needs.
const SLOT_SIZE: usize = 64 << 10;
const SLOT_COUNT: usize = 64;
/// The size of the fuzzer's memory region. It has 17 MiB of slack, because the module reads at most 16 MiB through one
/// pointer.
const REGION_SIZE: usize = SLOT_SIZE * SLOT_COUNT + (17 << 20);

/// The bytes of a structure, with the offset and the target of each pointer in it.
#[derive(Clone)]
pub struct ParameterImage {
    bytes: Vec<u8>,
    pointers: Vec<(usize, ParameterImage)>,
    /// The offsets of the words that have one or two one-byte fields.
    padded_words: Vec<usize>,
}

/// Returns the start and end address of each readable memory mapping of this process.
fn read_memory_mappings() -> Vec<(usize, usize)> {
    let text = std::fs::read_to_string("/proc/self/maps").expect("/proc/self/maps");
    let one = |line: &str| {
        let (range, rights) = line.split_once(' ')?;
        let (start, end) = range.split_once('-')?;
        let number = |text| usize::from_str_radix(text, 16).ok();
        rights.starts_with('r').then_some((number(start)?, number(end)?))
    };
    text.lines().filter_map(one).collect()
}

/// Returns the offsets of the one-byte fields that are followed by padding in a mechanism's parameter.
fn list_padded_fields(kind: CK_MECHANISM_TYPE) -> &'static [usize] {
    match kind {
        CKM_HKDF_DERIVE | CKM_HKDF_DATA => &[offset_of!(CK_HKDF_PARAMS, bExpand)],
        CKM_IKE_PRF_DERIVE => &[offset_of!(CK_IKE_PRF_DERIVE_PARAMS, bRekey)],
        CKM_IKE1_PRF_DERIVE => &[
            offset_of!(CK_IKE1_PRF_DERIVE_PARAMS, bHasPrevKey),
            offset_of!(CK_IKE1_PRF_DERIVE_PARAMS, keyNumber),
        ],
        CKM_IKE1_EXTENDED_DERIVE => &[offset_of!(CK_IKE1_EXTENDED_DERIVE_PARAMS, bHasKeygxy)],
        CKM_IKE2_PRF_PLUS_DERIVE => &[offset_of!(CK_IKE2_PRF_PLUS_DERIVE_PARAMS, bHasSeedKey)],
        CKM_TLS12_KEY_AND_MAC_DERIVE | CKM_TLS12_KEY_SAFE_DERIVE => {
            &[offset_of!(CK_TLS12_KEY_MAT_PARAMS, bIsExport)]
        }
        _ => &[],
    }
}

impl ParameterImage {
    /// Makes a deep copy of a mechanism's parameter, which must live as long as the process.
    pub fn of(mechanism: &CK_MECHANISM) -> ParameterImage {
        let (start, length) = (mechanism.pParameter as usize, mechanism.ulParameterLen as usize);
        if start == 0 {
            return ParameterImage::blank(0);
        }
        let mut image = ParameterImage::read(start, length, &read_memory_mappings());
        list_padded_fields(mechanism.mechanism).iter().for_each(|field| image.clear_padding_after(*field));
        if mechanism.mechanism == CKM_SP800_108_COUNTER_KDF {
            // The first of the PRF's data parameters is the counter.
            let counter = &mut image.pointers[0].1.pointers[0].1;
            counter.clear_padding_after(offset_of!(CK_SP800_108_COUNTER_FORMAT, bLittleEndian));
        }
        image
    }

    /// Padding is left over from the stack. It could make the field's word look like a pointer, whose relocation would
    /// then change the field from run to run.
    fn clear_padding_after(&mut self, field: usize) {
        let word = field - field % WORD_SIZE;
        self.bytes[field + 1..word + WORD_SIZE].fill(0);
        self.pointers.retain(|(pointer, _)| *pointer != word);
        self.padded_words.push(word);
    }

    pub fn blank(length: usize) -> ParameterImage {
        ParameterImage { bytes: vec![0; length], pointers: Vec::new(), padded_words: Vec::new() }
    }

    pub fn length(&self) -> usize {
        self.bytes.len()
    }

    fn read(start: usize, length: usize, mapped: &[(usize, usize)]) -> ParameterImage {
        // SAFETY: the caller has checked that these bytes are in mapped memory.
        let bytes = unsafe { std::slice::from_raw_parts(start as *const u8, length) }.to_vec();
        let target = |word_offset: usize| {
            let address =
                usize::from_ne_bytes(bytes[word_offset..word_offset + WORD_SIZE].try_into().expect("a word"));
            let (_, end) = mapped.iter().find(|(start, end)| (*start..*end).contains(&address))?;
            // For a pointer to static data, whose size is unknown, copy up to 16 bytes and follow no pointers in them.
            let constant = || ParameterImage::read(address, 16.min(end - address), &[]);
            Some((
                word_offset,
                buffer_size_at(address)
                    .map_or_else(constant, |size| ParameterImage::read(address, size, mapped)),
            ))
        };
        let pointers =
            (0..bytes.len() / WORD_SIZE).filter_map(|word_offset| target(word_offset * WORD_SIZE)).collect();
        ParameterImage { bytes, pointers, padded_words: Vec::new() }
    }

    /// Caps the PBKDF2 iteration count; a mutated one could take hours.
    pub fn cap_iterations(&mut self, kind: CK_MECHANISM_TYPE) {
        const ITERATIONS: usize = offset_of!(CK_PKCS5_PBKD2_PARAMS2, iterations);
        if let (CKM_PKCS5_PBKD2, Some(word)) = (kind, self.bytes.get_mut(ITERATIONS..ITERATIONS + WORD_SIZE))
        {
            let [_, _, rest @ ..] = word else { return };
            rest.fill(0);
        }
    }

    /// Applies one random mutation, to this structure or to one that it points to.
    pub fn mutate(&mut self, rng: &mut SeededRng) {
        if !self.pointers.is_empty() && rng.next_below(3) == 0 {
            let position = rng.next_below(self.pointers.len());
            return self.pointers[position].1.mutate(rng);
        }
        // A zero word may be a NULL pointer, so a structure that has one is not filled with random bytes.
        let open = self.bytes.as_chunks().0.contains(&[0; WORD_SIZE]);
        if self.pointers.is_empty() && !open && rng.next_below(4) == 0 {
            return self.bytes.iter_mut().for_each(|byte| *byte = rng.next_u64() as u8);
        }
        if self.bytes.len() < WORD_SIZE {
            return self.bytes.iter_mut().for_each(|byte| *byte ^= rng.next_u64() as u8);
        }
        let position = rng.next_below(self.bytes.len() / WORD_SIZE) * WORD_SIZE;
        if self.padded_words.contains(&position) {
            self.bytes[position + rng.next_below(2)] = rng.choose(&[0, 1, 2, u8::MAX]);
            return;
        }
        self.pointers.retain(|(pointer, _)| *pointer != position);
        let word = &mut self.bytes[position..position + WORD_SIZE];
        let old = u64::from_ne_bytes((&*word).try_into().expect("a word"));
        let new = match old {
            // Zero may be a NULL pointer or an integer. Replace it with a pointer to zeros, which is also a huge
            // integer.
            0 => return self.pointers.push((position, ParameterImage::blank(64))),
            old if old > 1 << 32 => 0,
            old => extreme_value(old, rng),
        };
        word.copy_from_slice(&new.to_ne_bytes());
    }
}

fn extreme_value(old: u64, rng: &mut SeededRng) -> u64 {
    match rng.next_below(6) {
        0 => old.wrapping_add(1),
        1 => old.wrapping_sub(1),
        2 => rng.next_u64() >> rng.next_below(64),
        3 => 1 << rng.next_below(64),
        4 => (1 << rng.next_below(64)) - 1,
        _ => rng.choose(&[
            0,
            1,
            12,
            16,
            17,
            96,
            128,
            CKM_SHA_1,
            CKM_SHA256,
            CKM_SHA256_HMAC,
            CKM_AES_CMAC,
            u64::MAX,
        ]),
    }
}

/// A memory mapping that holds fuzzed parameters. It is large enough that a wrong length field cannot make the module
/// read past its end.
pub struct ParameterRegion {
    start: *mut u8,
    used: usize,
}

impl ParameterRegion {
    pub fn new() -> ParameterRegion {
        let (rights, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: this creates a new anonymous mapping, and touches no existing memory.
        let start = unsafe { libc::mmap(null_mut(), REGION_SIZE, rights, kind | libc::MAP_NORESERVE, -1, 0) };
        assert_ne!(start, libc::MAP_FAILED);
        ParameterRegion { start: start.cast(), used: 0 }
    }

    /// Writes a fuzzed parameter into the memory region, misaligned by `offset` bytes, and returns its address.
    /// Replaces the previous parameter.
    pub fn write_image(&mut self, image: &ParameterImage, offset: usize) -> *mut u8 {
        // SAFETY: clears only the used slots, which are inside the mapping.
        unsafe { self.start.write_bytes(0, self.used * SLOT_SIZE) };
        self.used = 0;
        self.place(image, offset)
    }

    fn place(&mut self, image: &ParameterImage, offset: usize) -> *mut u8 {
        assert!(self.used < SLOT_COUNT, "the parameter has too many buffers");
        let start = self.start.wrapping_add(self.used * SLOT_SIZE + offset);
        self.used += 1;
        let mut bytes = image.bytes.clone();
        for (place, target) in &image.pointers {
            let address = self.place(target, 0) as usize;
            bytes[*place..place + WORD_SIZE].copy_from_slice(&address.to_ne_bytes());
        }
        // SAFETY: an image is shorter than a slot.
        unsafe { start.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
        start
    }
}
