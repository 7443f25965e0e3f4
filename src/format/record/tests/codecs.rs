use super::*;

#[cfg(feature = "snappy")]
const SNAPPY: &str = "82534e415050590000000001000000010000002321801a000000046b310a68656c6c6f0024000a02010c776f726c642102046831047631";
#[cfg(feature = "lz4")]
const LZ4: &str =
    "04224d18604082210000801a000000046b310a68656c6c6f0024000a02010c776f726c64210204683104763100000000";
#[cfg(feature = "zstd")]
const ZSTD: &str =
    "28b52ffd00580801001a000000046b310a68656c6c6f0024000a02010c776f726c642102046831047631010000";
#[cfg(feature = "gzip")]
const GZIP: &str = "1f8b08000000000000ff9362606060c936e4ca48cdc9c9675061e06262e429cf2fca49516462c930642933040049a47e1a21000000";

fn unpack(codec: Compression, section: &[u8]) -> Result<Vec<Owned>, Invalid> {
    read(&batch_around(2, 1, codec.id().into(), section)).map(|(_, records)| records)
}

#[cfg_attr(not(any(feature = "snappy", feature = "lz4", feature = "zstd")), allow(dead_code))]
fn sample(codec: Compression, section: &str, crc: u32) {
    let section = hex(section);
    let batch = batch_around(2, 1, codec.id().into(), &section);
    assert_eq!(BatchHeader::parse(&batch).unwrap().crc, crc, "{codec}");
    assert_eq!(unpack(codec, &section).unwrap(), example_records(), "{codec}");
    // A section that is cut at any place is an error; it never yields fewer records.
    for len in 0..section.len() {
        assert!(unpack(codec, &section[..len]).is_err(), "{codec} cut to {len}");
    }
}

#[test]
#[cfg(feature = "snappy")]
fn snappy_of_java_and_raw_blocks_are_read() {
    sample(Compression::Snappy, SNAPPY, 0x3c88_1eee);
    assert_eq!(example(Compression::Snappy).bytes()[61..], hex(SNAPPY));
    let raw = &hex(SNAPPY)[20..];
    assert_eq!(unpack(Compression::Snappy, raw).unwrap(), example_records());
    let plain = &example(Compression::None).bytes()[61..].to_vec();
    let twice: Vec<u8> =
        [plain.chunks(10).collect::<Vec<_>>()].concat().iter().fold(vec![], |mut out, block| {
            compression::compress(Compression::Snappy, None, block, &mut out).unwrap();
            out
        });
    assert_eq!(unpack(Compression::Snappy, &twice).unwrap(), example_records());
}

#[test]
#[cfg(feature = "lz4")]
fn lz4_is_read_and_written_as_kafka_does() {
    sample(Compression::Lz4, LZ4, 0xdb7c_0de8);
    assert_eq!(example(Compression::Lz4).bytes()[61..], hex(LZ4));
}

#[cfg(feature = "lz4")]
fn lz4_frame(
    change: impl FnOnce(lz4_flex::frame::FrameInfo) -> lz4_flex::frame::FrameInfo,
    plain: &[u8],
) -> Vec<u8> {
    use std::io::Write;
    let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(change(Default::default()), Vec::new());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

#[test]
#[cfg(feature = "lz4")]
fn lz4_frames_with_sizes_and_checksums_are_read() {
    use lz4_flex::frame::BlockSize;
    let plain = example(Compression::None).bytes()[61..].to_vec();
    let frame =
        lz4_frame(|info| info.content_size(Some(33)).content_checksum(true).block_checksums(true), &plain);
    assert_eq!(unpack(Compression::Lz4, &frame).unwrap(), example_records());
    let mut bad = frame.clone();
    let last = frame.len() - 9;
    bad[last] ^= 1;
    assert_eq!(unpack(Compression::Lz4, &bad).unwrap_err(), Invalid::Decompress("lz4"));

    let long: Vec<u8> =
        (0..crate::base::cases::fewer(3_000_000_u32)).flat_map(|i| (i / 7).to_le_bytes()).collect();
    for size in [BlockSize::Max64KB, BlockSize::Max256KB, BlockSize::Max1MB, BlockSize::Max4MB] {
        let frame = lz4_frame(|info| info.block_size(size).block_checksums(true), &long);
        assert!(compression::decompress(Compression::Lz4, &frame, long.len()).unwrap() == long);
    }
}

#[test]
#[cfg(feature = "lz4")]
fn invalid_lz4_frames_are_errors() {
    use lz4_flex::frame::BlockMode;
    let plain = example(Compression::None).bytes()[61..].to_vec();
    let invalid = Err(Invalid::Decompress("lz4"));
    let dependent = lz4_frame(|info| info.block_mode(BlockMode::Linked), &plain);
    assert_eq!(unpack(Compression::Lz4, &dependent), invalid);
    let good = hex(LZ4);
    let mut wrong_checksum = good.clone();
    wrong_checksum[6] ^= 1;
    assert_eq!(unpack(Compression::Lz4, &wrong_checksum), invalid);
    assert_eq!(unpack(Compression::Lz4, &good[..good.len() - 4]), invalid);
    for (at, byte) in [(0, 5), (4, 0x62), (4, 0x61), (4, 0x20), (5, 0x30), (5, 0x41), (5, 0xc0)] {
        let mut bad = good.clone();
        bad[at] = byte;
        assert_eq!(unpack(Compression::Lz4, &bad), invalid, "{byte:02x} at {at}");
    }
}

#[test]
#[cfg(feature = "zstd")]
fn zstd_is_read_also_in_several_frames() {
    sample(Compression::Zstd, ZSTD, 0x108a_582b);
    let sealed = example(Compression::Zstd);
    // The frame header: magic bytes, then a descriptor without content size, checksum and dictionary.
    assert_eq!(sealed.bytes()[61..66], hex("28b52ffd 00"));
    let plain = example(Compression::None).bytes()[61..].to_vec();
    let mut frames = zstd::bulk::compress(&plain[..10], 1).unwrap();
    frames.extend(zstd::bulk::compress(&plain[10..], 19).unwrap());
    assert_eq!(unpack(Compression::Zstd, &frames).unwrap(), example_records());
}

/// Compresses like Kafka's producers: as a stream, whose size the encoder does not know when it chooses the window.
#[cfg(feature = "zstd")]
fn zstd_stream(level: i32, window_log: u32, plain: &[u8]) -> Vec<u8> {
    use std::io::Write;
    let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), level).unwrap();
    encoder.window_log(window_log).unwrap();
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

#[test]
#[cfg(feature = "zstd")]
fn zstd_frames_with_any_window_are_read() {
    let plain = example(Compression::None).bytes()[61..].to_vec();
    for window_log in [10, 23, 24, 27, 30] {
        let frame = zstd_stream(1, window_log, &plain);
        assert_eq!(unpack(Compression::Zstd, &frame).unwrap(), example_records(), "{window_log}");
    }
    // Matches can refer to data more than 8 MiB back.
    let noise: Vec<u8> = (0..200_000_u32).flat_map(|i| i.wrapping_mul(0x9e37_79b1).to_le_bytes()).collect();
    let far = [&noise[..], &vec![b' '; 9 << 20], &noise].concat();
    let frame = zstd_stream(1, 27, &far);
    assert!(compression::decompress(Compression::Zstd, &frame, far.len()).unwrap() == far);
}

#[test]
#[cfg(feature = "zstd")]
fn no_zstd_frame_that_is_written_needs_a_window_over_8_mib() {
    let plain = vec![b'x'; 9 << 20];
    for level in crate::base::cases::plain_or(vec![3, 22], vec![-5, 3, 19, 20, 21, 22]) {
        let mut packed = Vec::new();
        compression::compress(Compression::Zstd, Some(level), &plain, &mut packed).unwrap();
        // RFC 8878: the high five bits are an exponent relative to 1 KiB; the low three bits add that many eighths.
        let (exponent, eighths) = (packed[5] >> 3, packed[5] & 7);
        assert!(exponent < 13 || exponent == 13 && eighths == 0, "level {level}: {:02x}", packed[5]);
        assert!(compression::decompress(Compression::Zstd, &packed, plain.len()).unwrap() == plain);
    }
}

#[test]
#[cfg(feature = "gzip")]
fn gzip_is_read_with_any_header() {
    sample(Compression::Gzip, GZIP, 0x2d66_6374);
    assert_eq!(example(Compression::Gzip).bytes()[61..71], hex(GZIP)[..10]);
    let mut other = hex(GZIP);
    other[8] = 2;
    other[9] = 3;
    assert_eq!(unpack(Compression::Gzip, &other).unwrap(), example_records());
}

#[test]
fn decompression_stops_at_the_limit_and_the_error_names_a_sufficient_one() {
    let plain = vec![0u8; 3_000_000];
    for codec in CODECS.into_iter().filter(|codec| codec.is_built()).skip(1) {
        let mut packed = Vec::new();
        compression::compress(codec, None, &plain, &mut packed).unwrap();
        for limit in [0, 1, 100_000, plain.len() - 1] {
            let Err(Invalid::TooLarge { needed, limit: told }) =
                compression::decompress(codec, &packed, limit)
            else {
                panic!("{codec} with a limit of {limit}");
            };
            assert_eq!(told, limit, "{codec}");
            assert!(
                (plain.len()..plain.len() + 256 * 1024).contains(&(needed as usize)),
                "{codec}: {needed}"
            );
            assert!(compression::decompress(codec, &packed, needed as usize).unwrap() == plain, "{codec}");
        }
    }
}

#[test]
fn a_batch_that_decompresses_to_exactly_the_limit_is_read() {
    let plain: Vec<u8> = (0..200_000u32).map(|i| (i / 3) as u8).collect();
    for codec in CODECS.into_iter().filter(|codec| codec.is_built()) {
        let mut packed = Vec::new();
        compression::compress(codec, None, &plain, &mut packed).unwrap();
        let out = compression::decompress(codec, &packed, plain.len()).unwrap();
        assert!(out == plain && out.capacity() <= plain.len() + 1, "{codec}");
        let refused = compression::decompress(codec, &packed, plain.len() - 1);
        assert!(matches!(refused, Err(Invalid::TooLarge { .. })), "{codec}");
    }
}

#[test]
fn invalid_levels_are_refused() {
    let levels: &[(Compression, &[i32], &[i32])] = &[
        (Compression::Gzip, &[-1, 1, 9], &[0, 10, -2]),
        (Compression::Zstd, &[-131_072, -1, 1, 22], &[23, -131_073]),
        (Compression::Lz4, &[1, 9, 17], &[]),
    ];
    for (codec, good, bad) in levels.iter().filter(|(codec, ..)| codec.is_built()) {
        for &level in *good {
            let sealed = example_builder().seal(*codec, Some(level), &mut Vec::new()).unwrap();
            assert_eq!(read(sealed.bytes()).unwrap().1.len(), 2);
        }
        for &level in *bad {
            assert!(example_builder().seal(*codec, Some(level), &mut Vec::new()).is_err(), "{codec} {level}");
        }
    }
}

#[test]
fn a_missing_codec_is_an_error_that_names_it() {
    for codec in CODECS.into_iter().filter(|codec| !codec.is_built()) {
        let missing = Invalid::CodecMissing(codec.name());
        assert_eq!(example_builder().seal(codec, None, &mut Vec::new()).unwrap_err(), missing);
        assert_eq!(unpack(codec, b"anything").unwrap_err(), missing);
    }
}

#[test]
fn codecs_have_the_names_and_numbers_of_kafka() {
    for (id, (codec, name)) in CODECS.into_iter().zip(["none", "gzip", "snappy", "lz4", "zstd"]).enumerate() {
        assert_eq!((codec.id() as usize, codec.to_string().as_str()), (id, name));
        assert_eq!(name.parse::<Compression>().unwrap(), codec);
    }
    assert!("LZ4".parse::<Compression>().is_err());
    assert_eq!(Compression::default(), Compression::None);
}
