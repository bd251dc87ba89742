// Like `ordered_sum`, for words that each hold two bf16. Every addition is rounded to bf16.

KERNEL ordered_sum_bf16(float* row_words, i64 stride, i64 width, const unsigned* additions, int count, float* own_words, i64 each, float* rest_words) {
    bf16* rows = (bf16*)row_words;
    bf16* own = (bf16*)own_words;
    bf16* rest = (bf16*)rest_words;
    EACH(i, 2 * width) {
        bf16 sum = rows[i];
        for (int pair = 0; pair < count; pair++) {
            bf16* left = rows + 2 * additions[2 * pair] * stride + i;
            sum = float(*left) + float(rows[2 * additions[2 * pair + 1] * stride + i]);
            if (pair + 1 < count) *left = sum;
        }
        if (i < 2 * each) own[i] = sum;
        else rest[i - 2 * each] = sum;
    }
}
