# llama_wheel.py has CMake read this inside the project of llama.cpp. It trades speed for a short build.

# The binding forces this on in the cache, and never loads that library. A variable of this scope wins over the cache.
set(LLAMA_BUILD_COMMON OFF)

function(optimise target level)
    list(TRANSFORM ARGN PREPEND "${PROJECT_SOURCE_DIR}/")
    set_source_files_properties(${ARGN} TARGET_DIRECTORY ${target}
        PROPERTIES COMPILE_OPTIONS ${level} SKIP_PRECOMPILE_HEADERS ON)
endfunction()

function(shorten_build)
    target_compile_options(ggml-cpu PRIVATE -O2)
    # Portable fallbacks for kernels that x86 and ARM have elsewhere, which would take a sixth of the whole build.
    optimise(ggml-cpu -O1 ggml/src/ggml-cpu/repack.cpp)
    # What runs for every pass, and for every token of a vocabulary.
    optimise(ggml-base -O1 ggml/src/ggml.c ggml/src/ggml-alloc.c ggml/src/ggml-backend.cpp ggml/src/ggml-quants.c)
    optimise(llama -O1 src/llama-vocab.cpp src/unicode.cpp)
    target_precompile_headers(llama PRIVATE
        <algorithm> <array> <cmath> <functional> <map> <memory> <set> <sstream> <string> <unordered_map> <vector>)
endfunction()

cmake_language(DEFER CALL shorten_build)
