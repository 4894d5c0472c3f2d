/* A library that depends on another, which is this file with -DINNER. */
#ifdef INNER
__declspec(dllexport) int inner(void) { return 7; }
#else
__declspec(dllimport) int inner(void);
__declspec(dllexport) int outer(void) { return inner() + 1; }
#endif
