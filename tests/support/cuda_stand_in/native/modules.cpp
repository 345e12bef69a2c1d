// Triton's C module only loads if the driver has these functions. No compiled kernel can run here.
#include "stand_in.h"

#define MISSING(name) \
  extern "C" void name() { stand_in::die(#name " is not supported"); }

MISSING(cuCtxGetDevice)
MISSING(cuCtxGetLimit)
MISSING(cuCtxSetLimit)
MISSING(cuDevicePrimaryCtxRetain)
MISSING(cuFuncGetAttribute)
MISSING(cuFuncSetAttribute)
MISSING(cuFuncSetCacheConfig)
MISSING(cuModuleGetFunction)
MISSING(cuModuleLoadData)
MISSING(cuModuleUnload)
MISSING(cuPointerGetAttribute)
MISSING(cuStreamIsCapturing)
