"""Networks whose weights stay packed, computed by the compiled pass of `dspark/native/step`."""
