// `out` has n elements: the channels of each image.
KERNEL mean_over_pixels(float* out, const float* x, i64 n, i64 pixels, i64 channels) {
    EACH(i, n) {
        const float* channel = x + i / channels * pixels * channels + i % channels;
        // An image can have millions of pixels.
        double sum = 0;
        for (i64 pixel = 0; pixel < pixels; pixel++) sum += channel[pixel * channels];
        out[i] = (float)(sum / (double)pixels);
    }
}

// Every pixel gets its share of the gradient of the mean. `out` has n elements.
KERNEL spread_over_pixels(float* out, const float* gradient, i64 n, i64 pixels, i64 channels) {
    EACH(i, n) out[i] = gradient[i / (pixels * channels) * channels + i % channels] / (float)pixels;
}
