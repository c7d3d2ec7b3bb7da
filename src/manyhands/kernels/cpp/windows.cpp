// The two functions that the kernels need from a C runtime for Windows on x86-64. Zig would first compile its own from
// about 800 files. Nothing here runs constructors, so the kernels must have no global object that needs one.
#ifdef WITHOUT_WINDOWS_RUNTIME
extern "C" int DllMainCRTStartup(void *, unsigned, void *) { return 1; }

// Windows grows a stack page by page. So a function with a large frame first calls this, with the frame's bytes in rax,
// to touch each page from the top down. It must keep all registers.
__asm__(R"(
  .text
  .globl ___chkstk_ms
___chkstk_ms:
  push %rcx
  push %rax
  lea 24(%rsp), %rcx
1:
  cmp $4096, %rax
  jb 2f
  sub $4096, %rcx
  sub $4096, %rax
  test %rcx, (%rcx)
  jmp 1b
2:
  sub %rax, %rcx
  test %rcx, (%rcx)
  pop %rax
  pop %rcx
  ret
)");
#endif
