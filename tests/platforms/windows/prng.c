/* bcryptprimitives.dll for Wine 8, which lacks it. Packages that are written in Rust import this one function. */
__declspec(dllimport) unsigned char SystemFunction036(void *data, unsigned size); /* RtlGenRandom */
__declspec(dllexport) int ProcessPrng(void *data, unsigned long long size) { return SystemFunction036(data, size); }
