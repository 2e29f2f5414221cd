// A RocksDB environment that encrypts every file. The format and the cryptography are in encryption.rs.

#include <cstdint>
#include <memory>
#include <string>

#include "rocksdb/env_encryption.h"
#include "rocksdb/version.h"

// Private to RocksDB's db/c.cc.
static_assert(ROCKSDB_MAJOR == 11 && ROCKSDB_MINOR == 8, "compare rocksdb_env_t with db/c.cc");
struct rocksdb_env_t {
  rocksdb::Env* rep;
  bool is_default;
};

// The same as `Callbacks` in encryption.rs.
struct RutileCallbacks {
  size_t prefix_bytes;
  void (*fill_prefix)(const void* key, char* prefix);
  void* (*new_cipher)(const void* key, const char* prefix);
  void (*apply)(const void* cipher, uint64_t offset, char* data, size_t size);
  void (*drop_cipher)(void* cipher);
  void (*drop_key)(void* key);
};

namespace {

using rocksdb::Status;
using Owned = std::unique_ptr<void, void (*)(void*)>;

class Stream final : public rocksdb::BlockAccessCipherStream {
 public:
  Stream(const RutileCallbacks& rust, void* cipher) : rust_(rust), cipher_(cipher, rust.drop_cipher) {}

  size_t BlockSize() override { return 16; }

  // RocksDB's offsets include the prefix.
  Status Encrypt(uint64_t offset, char* data, size_t size) override {
    if (size > 0) rust_.apply(cipher_.get(), offset, data, size);
    return Status::OK();
  }

  Status Decrypt(uint64_t offset, char* data, size_t size) override { return Encrypt(offset, data, size); }

 protected:
  // Only the base class's Encrypt and Decrypt call these.
  void AllocateScratch(std::string&) override {}
  Status EncryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }
  Status DecryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }

 private:
  const RutileCallbacks rust_;
  const Owned cipher_;
};

class Provider final : public rocksdb::EncryptionProvider {
 public:
  Provider(const RutileCallbacks& rust, void* key) : rust_(rust), key_(key, rust.drop_key) {}

  const char* Name() const override { return "rutile"; }

  size_t GetPrefixLength() const override { return rust_.prefix_bytes; }

  Status CreateNewPrefix(const std::string&, char* prefix, size_t size) const override {
    if (size != rust_.prefix_bytes) return Status::InvalidArgument();
    rust_.fill_prefix(key_.get(), prefix);
    return Status::OK();
  }

  Status AddCipher(const std::string&, const char*, size_t, bool) override { return Status::NotSupported(); }

  Status CreateCipherStream(const std::string& name, const rocksdb::EnvOptions&, rocksdb::Slice& prefix,
                            std::unique_ptr<rocksdb::BlockAccessCipherStream>* result) override {
    if (prefix.size() != rust_.prefix_bytes) return Status::Corruption("the file is too short", name);
    *result = std::make_unique<Stream>(rust_, rust_.new_cipher(key_.get(), prefix.data()));
    return Status::OK();
  }

 private:
  const RutileCallbacks rust_;
  const Owned key_;
};

}  // namespace

// Takes ownership of `key`. The result is freed with rocksdb_env_destroy.
extern "C" rocksdb_env_t* rutile_encrypted_env(const RutileCallbacks* rust, void* key) noexcept {
  auto provider = std::make_shared<Provider>(*rust, key);
  return new rocksdb_env_t{rocksdb::NewEncryptedEnv(rocksdb::Env::Default(), provider), false};
}
