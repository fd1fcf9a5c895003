// Reads files that the user drops on the page, in any common encoding.

const BYTE_ORDER_MARKS = { '255,254': 'utf-16le', '254,255': 'utf-16be' };

/** Return the text of a UTF-8 or UTF-16 file, which may be gzipped. */
export async function readText(file) {
  let bytes = new Uint8Array(await file.arrayBuffer());
  if (bytes[0] === 0x1f && bytes[1] === 0x8b) {
    const unpacked = new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip'));
    bytes = new Uint8Array(await new Response(unpacked).arrayBuffer());
  }
  return new TextDecoder(BYTE_ORDER_MARKS[bytes.subarray(0, 2)] ?? 'utf-8').decode(bytes);
}
