// Copies `slot_len` elements of each shard, from its element `start`, to `packed`, with the shards in `order`. Elements
// past the end of `values` are padding.

KERNEL pack_shards(const float* values, i64 len, const unsigned* order, i64 shard_len, i64 start, i64 slot_len, float* packed, i64 packed_len) {
    EACH(i, packed_len) {
        i64 source = order[i / slot_len] * shard_len + start + i % slot_len;
        packed[i] = source < len ? values[source] : 0.0f;
    }
}
